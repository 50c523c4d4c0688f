"""Scripts that passed the rehearsal of 0.5.0 still pass, whatever the later checks look at."""

import multiprocessing
import tempfile
from unittest import mock

import pytest
from local_rehearsal import assert_exact, edited, prepare

from hpc_dl.checkpoint.rehearsal import datasets, patches

pytest.importorskip("torch")
pytestmark = pytest.mark.filterwarnings("ignore:.*fork")

SCRIPT = """
import time
import torch
import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer

class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(data)

hvd.init()
torch.manual_seed(0)
data = torch.randn(12, 2)
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for stage, epochs in enumerate([3]):
    loader = hvd.DataLoader(data, 2, shuffle=True)
    with Checkpointer(f"stage{stage}") as checkpoint:
        checkpoint.track(model=model, optimizer=optimizer, loader=loader).restore()
        for epoch in loader.epochs(epochs):
            for batch in loader:
                began = time.time()
                optimizer.zero_grad()
                model(batch).square().mean().backward()
                optimizer.step()
                checkpoint.step()
        # trained
"""
STREAM = {"data, 2, shuffle=True": "Stream(), 2"}
EDITS = {
    "a stage of one step": {"enumerate([3])": "enumerate([1, 1, 1])", "data, 2,": "data, 12,"},
    "a huge integer": {"hvd.init()": "hvd.init(); seen = 1 << 20_000"},
    "looks after training": {"# trained": "[next(iter(loader)) for _ in range(12)]"},
    "short epochs of a stream": STREAM
    | {
        ".step()\n        #": ".step()\n                if batch.equal(data[4:6]): break\n        #"
    },
    "samples with a clock": {
        "data, 2, shuffle=True": "Stream(), 2, collate_fn=lambda x: torch.stack([*x[0][:1]])",
        "iter(data)": "((x, time.time()) for x in data)",
    },
}


@pytest.mark.parametrize("name", EDITS)
def test_the_resume_is_still_exact(name, tmp_path, monkeypatch):
    prepare(tmp_path, monkeypatch)
    assert_exact(edited(SCRIPT, EDITS[name]))


def test_hashing_a_dataset_leaves_the_position_in_a_writable_file(tmp_path):
    content = b"".join(number.to_bytes(4) for number in range(25_000))

    class Spooled:
        def __len__(self):
            return 100

        def __getitem__(self, index):
            file.seek(1000 * index)
            return file.read(1000)

    with tempfile.TemporaryFile() as file:
        file.write(content)
        file.flush()
        dataset = Spooled()
        first = dataset[0]
        datasets.hash_samples(dataset, (tmp_path / "digest").write_text)
        assert first + b"".join(dataset[index] for index in range(1, 100)) == content
    assert (tmp_path / "digest").read_text()


def test_a_dataset_within_a_loaders_worker_is_not_hashed():
    context = multiprocessing.get_context("fork")
    worker = context.Process(target=datasets.hash_samples, args=([1], print), daemon=True)
    worker.start()
    worker.join()
    assert worker.exitcode == 0


def test_evaluate_accepts_a_single_callback():
    class Model:
        def evaluate(self, x, callbacks):
            return "evaluated"

    keras = mock.Mock(Model=Model)
    patches.observe_evaluate.apply(keras, mock.Mock())
    assert Model().evaluate([], callbacks=object()) == "evaluated"
