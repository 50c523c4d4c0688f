"""The part for a loader that Accelerate's ``prepare`` has returned."""

import sys
import weakref
from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass
from itertools import islice
from typing import Any

import torch

from hpc_dl.checkpoint.parts.base import LibraryPart
from hpc_dl.checkpoint.parts.generators import ProcessGenerators
from hpc_dl.checkpoint.parts.patches import wrap_prepared_iterators
from hpc_dl.errors import CheckpointError, OptionError


@dataclass
class _Pass:
    """One iteration over a prepared loader."""

    epoch: int
    start: dict[str, Any]
    """The states of the random numbers from which it has drawn its order."""
    batches: int = 0
    is_running: bool = False


class _Progress:
    """The position of a prepared loader. It must not refer to the loader, which is its key."""

    def __init__(self) -> None:
        self.current: _Pass | None = None
        """The last pass, until it is exhausted."""
        self.restored: _Pass | None = None
        """The saved pass, until a loop has continued it."""

    def read(self, loader: Any, batches: Any) -> Iterator[Any]:
        """Yield and count the batches of Accelerate's iterator, which has not begun yet."""
        saved = self.restored
        outer = self.current if self.current and self.current.is_running else None
        if saved is not None and loader.iteration < saved.epoch:
            raise OptionError(
                f"set_epoch({loader.iteration}) goes back from the restored epoch {saved.epoch}, "
                "so each restart would repeat epochs. Write `for epoch in range(loader.iteration, "
                "epochs)`"
            )
        own = _Pass(loader.iteration, _random_states(loader), is_running=True)
        if saved is not None and saved.batches and loader.iteration == saved.epoch:
            # The same draws give the same order, and the same augmentation in the workers.
            present = own.start["process"]
            own.start = saved.start
            _load_random_states(loader, saved.start)
            own.batches = sum(1 for _ in islice(batches, saved.batches))
            ProcessGenerators().load_rank_states([present], 0, 1)
        self.current = own
        try:
            with closing(batches):
                for batch in batches:
                    own.batches += 1
                    yield batch
                    self.restored = None  # A look at one batch does not get here.
            self.current = None
            self.restored = None
        finally:
            own.is_running = False
            self.current = outer or self.current


_progress = weakref.WeakKeyDictionary[Any, _Progress]()


def _counted(loader: Any, batches: Iterator[Any]) -> Iterator[Any]:
    progress = _progress.get(loader)
    return batches if progress is None else progress.read(loader, batches)


class PreparedLoader(LibraryPart):
    """Resumes with the next batch, by drawing the epoch's order again and skipping ahead."""

    def __init__(self, name: str, thing: Any):
        super().__init__(name, thing)
        wrap_prepared_iterators.install(_counted)
        wrap_prepared_iterators.require()
        self._progress = _progress.setdefault(thing, _Progress())

    def _position(self) -> _Pass:
        position = self._progress.current or self._progress.restored
        if position is None or position.epoch != self.thing.iteration or not position.batches:
            return _Pass(self.thing.iteration, _random_states(self.thing))
        return position

    def _layout(self) -> dict[str, Any]:
        ranks = sys.modules["accelerate.state"].PartialState().num_processes
        return {"ranks": ranks, "batch_size": getattr(self.thing.batch_sampler, "batch_size", None)}

    def state(self) -> dict[str, Any]:
        position = self._position()
        return {"epoch": position.epoch, "batches": position.batches, "layout": self._layout()}

    def rank_state(self) -> Any:
        return self._position().start

    def load(self, state: Any) -> None:
        """Continue in the saved epoch.

        Raises:
            CheckpointError: The rest of that epoch would consist of other samples.
        """
        if state["batches"] and state["layout"] != self._layout():
            raise CheckpointError(
                f"{self.name}: Accelerate's loader was saved within an epoch with "
                f"{state['layout']}, and cannot continue it with {self._layout()}. Resume with "
                "the former values. An hvd.DataLoader resumes on any number of ranks"
            )
        self.thing.iteration = state["epoch"]
        self._progress.current = None
        self._progress.restored = _Pass(state["epoch"], {}, state["batches"])

    def load_rank_states(self, states: Sequence[Any], rank: int, size: int) -> None:
        start = states[rank if len(states) == size else 0]
        assert self._progress.restored is not None
        self._progress.restored.start = start
        _load_own_generators(self.thing, start)


def _samplers_of(loader: Any) -> Iterator[Any]:
    """Yield a loader, its dataset, and the samplers that Accelerate has wrapped in each other."""
    yield from (loader, loader.dataset)
    for layer in (loader.sampler, loader.batch_sampler):
        while layer is not None:
            yield layer
            layer = getattr(layer, "batch_sampler", getattr(layer, "sampler", None))


def _generators_of(loader: Any) -> list[torch.Generator]:
    # A SeedableRandomSampler creates its generator late, and seeds it for each epoch.
    owners = (x for x in _samplers_of(loader) if not hasattr(x, "initial_seed"))
    found = (getattr(x, "generator", None) for x in owners)
    return [x for x in found if isinstance(x, torch.Generator)]


def _random_states(loader: Any) -> dict[str, Any]:
    return {
        "process": ProcessGenerators().rank_state(),
        "own": [x.get_state() for x in _generators_of(loader)],
        "seeds": [x.initial_seed for x in _samplers_of(loader) if hasattr(x, "initial_seed")],
    }


def _load_own_generators(loader: Any, states: dict[str, Any]) -> None:
    for generator, state in zip(_generators_of(loader), states["own"], strict=False):
        generator.set_state(state)
    seedable = (x for x in _samplers_of(loader) if hasattr(x, "initial_seed"))
    for sampler, seed in zip(seedable, states["seeds"], strict=False):
        sampler.initial_seed = seed


def _load_random_states(loader: Any, states: dict[str, Any]) -> None:
    ProcessGenerators().load_rank_states([states["process"]], 0, 1)
    _load_own_generators(loader, states)


def part_of(name: str, thing: Any) -> PreparedLoader | None:
    """Return the part for a prepared loader, or None for any other object.

    Raises:
        CheckpointError: The loader keeps a state of its own, which loses its order.
    """
    module = sys.modules["accelerate.data_loader"]
    if not isinstance(thing, module.DataLoaderShard | module.DataLoaderDispatcher):
        return None
    if not thing.use_stateful_dataloader:
        return PreparedLoader(name, thing)
    if any(hasattr(x, "replacement") for x in _samplers_of(thing)):  # as all random samplers have
        raise CheckpointError(
            f"{name}: with use_stateful_dataloader=True, Accelerate's loader resumes a shuffled "
            "epoch in another order. Omit that option: a Checkpointer resumes the loader without it"
        )
    return None
