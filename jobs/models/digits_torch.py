"""A small convolutional network for digits of 8 x 8 pixels, in PyTorch."""

from torch import nn


def digits_cnn(classes: int = 10) -> nn.Module:
    """Build the network: (batch, 1, 8, 8) to (batch, classes) logits; 151,306 parameters for 10.

    Without batch normalisation and dropout, n ranks with batches of b images train exactly as one
    rank with batches of n b images.
    """
    return nn.Sequential(
        nn.Conv2d(1, 32, 3, padding=1),
        nn.ReLU(),
        nn.Conv2d(32, 64, 3, padding=1),
        nn.ReLU(),
        nn.MaxPool2d(2),
        nn.Flatten(),
        nn.Linear(64 * 4 * 4, 128),
        nn.ReLU(),
        nn.Linear(128, classes),
    )
