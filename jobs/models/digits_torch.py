"""A small convolutional network for 8 x 8 digit images, in PyTorch."""

from torch import nn


def digits_cnn(classes: int = 10) -> nn.Module:
    """Build a network that maps (batch, 1, 8, 8) images to (batch, classes) logits.

    It has 151,306 parameters for 10 classes. There is no batch normalization or dropout, so n ranks
    with batch size b train exactly like one rank with batch size n * b.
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
