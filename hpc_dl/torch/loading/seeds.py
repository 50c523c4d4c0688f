"""The seeds under which a loader reads its batches."""

import hashlib
import random
import weakref
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any, NamedTuple

import numpy as np
import torch
from torch.utils.data import get_worker_info

from hpc_dl.core import samplers
from hpc_dl.torch.loading.ranks import warn


def derive_seed(*keys: object) -> bytes:
    """Hash plain Python values into a seed that is the same in every process."""
    return hashlib.blake2b(repr(keys).encode(), digest_size=24).digest()


class RandomStates(NamedTuple):
    """The states of the host's global RNGs, and of further generators of torch."""

    of_torch: list[tuple[torch.Generator, torch.Tensor]]
    of_numpy: Any
    of_python: tuple[Any, ...]

    @classmethod
    def capture(cls, *generators: torch.Generator) -> "RandomStates":
        """Return the present states."""
        of_torch = [(x, x.get_state()) for x in (torch.default_generator, *generators)]
        return cls(of_torch, np.random.get_state(legacy=False), random.getstate())

    def restore(self) -> None:
        """Put the generators back into these states."""
        for generator, state in self.of_torch:
            generator.set_state(state)
        np.random.set_state(self.of_numpy)
        random.setstate(self.of_python)

    def are_current(self) -> bool:
        """Return whether no number has been drawn since the states were captured."""
        if not all(torch.equal(x.get_state(), state) for x, state in self.of_torch):
            return False
        try:
            np.testing.assert_equal(np.random.get_state(legacy=False), self.of_numpy)
        except AssertionError:
            return False
        return random.getstate() == self.of_python


@contextmanager
def seeded(seed: bytes, *generators: torch.Generator) -> Iterator[None]:
    """Seed the host's global RNGs and ``generators`` for a block, and then restore their states."""
    if get_worker_info() is not None:  # A worker has no other use for its random numbers.
        _seed(seed, generators)
        yield
        return
    states = RandomStates.capture(*generators)
    _seed(seed, generators)
    try:
        yield
    finally:
        states.restore()


def _seed(seed: bytes, generators: tuple[torch.Generator, ...]) -> None:
    # torch.manual_seed would also seed the GPUs, whose random numbers belong to the model.
    for generator in (torch.default_generator, *generators):
        generator.manual_seed(int.from_bytes(seed[:8]))
    # All three are Mersenne Twisters, which could draw the same numbers from the same seed.
    np.random.seed(np.frombuffer(seed[8:16], "<u4"))
    random.seed(int.from_bytes(seed[16:]))


class BatchSeeds:
    """Keeps the random numbers of a loader's batches apart from those of other loaders.

    Loaders share their default seed, so that those of equal length pair up. The seeds of their
    batches therefore get a *salt*, which depends only on what the loader reads.

    Args:
        dataset: The loader's dataset.
        traits: What the salt depends on, or None for a loader with a ``seed=`` of its own.
    """

    def __init__(self, dataset: object, traits: tuple[object, ...] | None):
        self._dataset = dataset
        self._is_default = traits is not None
        self._salt = "" if traits is None else derive_seed(*traits).hex()[:16]
        self._numbers: tuple[object, ...] | None = None
        """Identifies the numbers that the batches draw, once one has drawn any."""

    @property
    def salt(self) -> str:
        """The salt. It is empty in a run that release 0.5.0 has begun, which had none."""
        return "" if samplers.has_unsalted_seeds else self._salt

    @property
    def has_drawn(self) -> bool:
        """Whether a batch is known to have drawn a random number."""
        return self._numbers is not None

    def key(self, seed: int, epoch: int, rank: int) -> tuple[object, ...]:
        """Return the start of the arguments of `derive_seed` for the batches of an epoch."""
        key = (int(seed), int(epoch), int(rank))
        return (self.salt, *key) if self.salt else key

    def state_dict(self) -> dict[str, Any]:
        """Return the entries for the loader's state."""
        return {"unsalted_seeds": True} if samplers.has_unsalted_seeds else {"salt": self._salt}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue with the numbers of a saved run, unless the script has passed a seed."""
        if state.get("unsalted_seeds"):  # A rank that joins an elastic job reads no checkpoint.
            samplers.has_unsalted_seeds = True
        if self._is_default:
            self._salt = state.get("salt", "")

    def note_draw(self, *numbers: object) -> None:
        """Note that a batch has drawn random numbers, and warn if another loader draws the same.

        Args:
            numbers: With the salt, these decide the random numbers of all batches.
        """
        self._numbers = (self.salt, *numbers)
        if not self._is_default:
            return
        try:
            own: object = weakref.ref(self._dataset)
        except TypeError:  # A list or a range, for which `collate_fn` has drawn.
            own = id(self._dataset)
        first = _drawing.setdefault(self._numbers, own)
        is_same = first() is self._dataset if isinstance(first, weakref.ref) else first == own
        if not is_same:
            warn(
                "two loaders draw the same random numbers for different datasets, so simulated "
                "validation data may repeat the training data. Pass different values of seed= to "
                "them, or the same value if their batches are meant to pair up",
                kind="seed",
            )


#: For the random numbers that loaders with default seeds have drawn, the first one's dataset. It
#: may be gone by now, if the script has stored its batches.
_drawing: dict[tuple[object, ...], object] = {}
