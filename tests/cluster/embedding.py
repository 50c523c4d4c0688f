"""Embed 20,000 short texts with a pretrained model: ``embedding.py MODEL TO``.

While the file ``hold`` exists, each batch takes two seconds longer, so that a test can disturb it.
"""

import itertools
import os
import random
import sys
import time

import torch
from transformers import AutoModel, AutoTokenizer

import hpc_dl.torch as hvd

BATCH_SIZE = 64
PARTS = (
    "red old quiet tiny brave wet famous hungry lost clever",
    "fox pilot river judge engine child storm doctor ship choir",
    "finds paints follows sells breaks hides lifts watches calls repairs",
    "bridges apples letters horses windows songs maps coins gardens clocks",
    "today. again_and_again.",
)


def texts():
    """Return 20,000 different sentences, in an order that has no period."""
    words = itertools.product(*(part.split() for part in PARTS))
    sentences = [" ".join(x).replace("_", " ") for x in words]
    random.Random(0).shuffle(sentences)
    return sentences


def embedder(folder):
    """Return a function that embeds a list of texts, as the mean over their tokens."""
    tokenizer = AutoTokenizer.from_pretrained(folder)
    model = AutoModel.from_pretrained(folder).eval()

    def embed(batch):
        inputs = tokenizer(batch, padding=True, return_tensors="pt")
        mask = inputs["attention_mask"][..., None]
        mean = (model(**inputs).last_hidden_state * mask).sum(1) / mask.sum(1)
        return torch.nn.functional.normalize(mean)

    return embed


def main():
    hvd.init()
    torch.set_num_threads(1)
    embed = embedder(sys.argv[1])

    def function(batch):
        if os.path.exists("hold"):
            time.sleep(2)
        return {"text": batch, "embedding": embed(batch)}

    if hvd.rank() == 0:
        print(f"embedding on {hvd.size()} ranks", flush=True)
    hvd.predict(function, texts(), BATCH_SIZE, to=sys.argv[2])


if __name__ == "__main__":
    main()
