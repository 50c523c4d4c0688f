"""Transfer the weights in a PyTorch checkpoint to Keras layers of the same shapes, and back.

pip install safetensors
python examples/checkpoint/torch_to_keras.py

Both frameworks compute the same function of the same weights, but order their axes differently.
"""

import subprocess
import sys
import tempfile
from pathlib import Path

import keras
import numpy as np
import torch
from safetensors.numpy import load_file

from hpc_dl.checkpoint import Checkpointer

#: The axis permutations from PyTorch to Keras, and back: a convolution's (out, in, height, width)
#: becomes (height, width, in, out), and a linear layer's (out, in) becomes (in, out).
TO_KERAS = {4: (2, 3, 1, 0), 2: (1, 0), 1: (0,)}
TO_TORCH = {4: (3, 2, 0, 1), 2: (1, 0), 1: (0,)}


def torch_model():
    """Build a small network for images of 8 x 8 pixels."""
    return torch.nn.Sequential(
        torch.nn.Conv2d(1, 8, 3, padding=1),
        torch.nn.ReLU(),
        torch.nn.MaxPool2d(2),
        torch.nn.Flatten(),
        torch.nn.Linear(8 * 4 * 4, 10),
    )


def keras_model():
    """Build the equivalent Keras network, for channels-last images."""
    return keras.Sequential(
        [
            keras.Input((8, 8, 1)),
            keras.layers.Conv2D(8, 3, padding="same", activation="relu"),
            keras.layers.MaxPooling2D(2),
            # PyTorch flattens with the channels first.
            keras.layers.Permute((3, 1, 2)),
            keras.layers.Flatten(),
            keras.layers.Dense(10),
        ]
    )


def exported(model):
    """Save a checkpoint as a training run does, and return its weights by name."""
    with tempfile.TemporaryDirectory() as folder:
        with Checkpointer(folder).track(model=model) as checkpoint:
            checkpoint.save(1)
        file = Path(folder, "model.safetensors")
        export = ["checkpoint", "export", "--to", file, folder]  # hpc-dl checkpoint export ...
        subprocess.run([sys.executable, "-m", "hpc_dl.cli", *export], check=True)
        return load_file(file)


def main():
    """Transfer the weights in both directions, and compare the models' outputs."""
    images = np.random.default_rng(0).normal(size=(5, 1, 8, 8)).astype("float32")
    first = torch_model()
    weights = exported(first)

    # The layers come in the same order, each with its weights before its bias.
    second = keras_model()
    arrays = {name: weights[name] for name in first.state_dict()}
    second.set_weights([array.transpose(TO_KERAS[array.ndim]) for array in arrays.values()])

    third = torch_model()
    back = [array.transpose(TO_TORCH[array.ndim]) for array in second.get_weights()]
    third.load_state_dict(
        {name: torch.tensor(array) for name, array in zip(arrays, back, strict=True)}
    )

    with torch.no_grad():
        in_torch, again = (net(torch.from_numpy(images)).numpy() for net in (first, third))
    in_keras = keras.ops.convert_to_numpy(second(images.transpose(0, 2, 3, 1)))
    print(f"Keras differs by {abs(in_keras - in_torch).max():.1e}")
    print(f"PyTorch with the weights from Keras differs by {abs(again - in_torch).max():.1e}")


if __name__ == "__main__":
    main()
