"""The handwritten digits that come with scikit-learn: real data with nothing to download.

Alpaydin and Kaynak, "Optical Recognition of Handwritten Digits", UCI Machine Learning
Repository, 1998: 1797 images of 8 x 8 pixels with values from 0 to 16.
"""

import importlib.util
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from hpc_dl.data.images import ArrayImages, Split, normalised
from hpc_dl.data.sampling.order import permutation
from hpc_dl.errors import MissingComponentError

#: Number of test images, and the seed that selects them: the same in every run.
TEST_IMAGES = 360
SPLIT_SEED = 0
#: The data file's location in scikit-learn, which is not a public interface.
FILE = "datasets/data/digits.csv.gz"


def digits() -> Split:
    """Load scikit-learn's handwritten digits: 1437 training images and 360 test images.

    Returns:
        float32 images of shape (n, 1, 8, 8), standardized with the training set's mean and standard
        deviation, and int64 labels from 0 to 9. The split is the same on all ranks.

    Raises:
        MissingComponentError: scikit-learn is not installed.
    """
    table = _table()
    pixels, labels = table[:, :-1].reshape(-1, 8, 8), table[:, -1].astype(np.int64)
    order = permutation(len(labels), SPLIT_SEED)
    test, train = order[:TEST_IMAGES], order[TEST_IMAGES:]
    mean, deviation = pixels[train].mean() / 16, pixels[train].std() / 16
    images = normalised(pixels, mean, deviation, scale=16)
    return Split(
        ArrayImages(images[train], labels[train], classes=10),
        ArrayImages(images[test], labels[test], classes=10),
    )


def _table() -> NDArray[np.float64]:
    """Return a row for each image: its pixels, then its label."""
    package = importlib.util.find_spec("sklearn")
    if package is None or package.origin is None:
        raise MissingComponentError(
            "the digits come with scikit-learn, which is not installed; "
            "run `pip install 'hpc_dl[jobs]'`"
        )
    # Importing scikit-learn takes each rank nearly as long as importing torch.
    path = Path(package.origin).parent / FILE
    if path.is_file():
        return np.loadtxt(path, delimiter=",")
    from sklearn.datasets import load_digits

    return np.column_stack(load_digits(return_X_y=True))
