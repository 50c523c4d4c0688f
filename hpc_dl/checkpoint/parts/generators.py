"""Checkpointing of RNG states; ranks that did not exist at the save get independent streams.

`ProcessGenerators` covers the global RNGs of Python, NumPy and the frameworks, and `GeneratorPart`
one that the user tracks.
"""

import hashlib
import json
import random
import sys
from collections.abc import Callable, Sequence
from typing import Any, Protocol

import numpy as np

from hpc_dl.checkpoint.parts.base import LOAD_LAST, entries_of_all, is_model_parallel
from hpc_dl.checkpoint.saving.snapshot import host_array
from hpc_dl.core.arrays import gpu_module, gpu_type
from hpc_dl.training.samplers import order_states
from hpc_dl.world import current, is_initialized
from hpc_dl.world.devices import torch_device


class SavableGenerator(Protocol):
    """Reads and sets the state of one generator."""

    def read(self) -> Any:
        """Return the state."""

    def write(self, state: Any) -> None:
        """Set the state in place."""

    def seeded(self, seed: int) -> Any:
        """Return the initial state for a seed below 2**63."""


class ProcessGenerators:
    """The part for this process's global RNGs, which are per-rank state."""

    load_order = LOAD_LAST

    def state(self) -> None:
        """Return None: RNGs have no replicated state."""

    def load(self, state: Any) -> None:
        """Do nothing."""

    def rank_state(self) -> dict[str, Any]:
        states = {name: generator.read() for name, generator in _process_generators().items()}
        torch = sys.modules.get("torch")
        if torch is not None and is_initialized() and current().framework in ("tensorflow", "jax"):
            # torch may be imported only for its collectives, and a later start may not import it.
            states = {name: x.numpy() if torch.is_tensor(x) else x for name, x in states.items()}
        return states

    def load_rank_states(self, states: Sequence[Any], rank: int, size: int) -> None:
        kind = gpu_type()
        # Under TensorFlow, torch only carries the collectives, which draw no random numbers.
        is_unused = is_initialized() and current().framework == "tensorflow"
        if kind is not None and not is_unused and entries_of_all(states, f"{kind}.0"):
            torch_device()  # The run has used its device, but the script may not have yet.
        generators = _process_generators()
        for name, generator in generators.items():
            saved = entries_of_all(states, name)
            if saved:
                generator.write(state_for_rank(saved, rank, generator))


class GeneratorPart:
    """The part for a single RNG, which is per-rank state."""

    load_order = LOAD_LAST

    def __init__(self, generator: SavableGenerator):
        self._generator = generator

    def state(self) -> None:
        """Return None: RNGs have no replicated state."""

    def load(self, state: Any) -> None:
        """Do nothing."""

    def rank_state(self) -> Any:
        return self._generator.read()

    def load_rank_states(self, states: Sequence[Any], rank: int, size: int) -> None:
        if entries_of_all(states):
            self._generator.write(state_for_rank(states, rank, self._generator))


def state_for_rank(states: Sequence[Any], rank: int, generator: SavableGenerator) -> Any:
    """Return the RNG state from which ``rank`` resumes, given the states of all saved ranks.

    A rank that saved resumes its own stream. A stream that several ranks shared stays shared, and
    so does a single rank's if Keras now uses model parallelism, whose ranks must drop the same
    units. Otherwise an additional rank gets its own stream, derived from the saved ones.
    """
    if rank < len(states):
        return states[rank]
    # In a large job, only this state and those equal to it are real; the others are hashes.
    source = states[rank % len(states)]
    text = fingerprint_of_state(source)
    is_common = all(state is source or fingerprint_of_state(state) == text for state in states)
    if is_common and (len(states) > 1 or is_model_parallel()):
        return states[0]
    digest = hashlib.blake2b(f"{rank} {text}".encode(), digest_size=8)
    return generator.seeded(int.from_bytes(digest.digest(), "big") >> 1)


def fingerprint_of_state(state: Any) -> str:
    """Return a text that is equal for equal RNG states."""
    return json.dumps(state, default=lambda array: np.asarray(array).tobytes().hex())


def savable_generator(thing: object) -> SavableGenerator | None:
    """Return the adapter for an RNG, or None for any other object."""
    torch, tf, keras = (sys.modules.get(name) for name in ("torch", "tensorflow", "keras"))
    if isinstance(thing, random.Random):
        return PythonGenerator(thing)
    if isinstance(thing, np.random.Generator):
        return NumpyGenerator(thing)
    if isinstance(thing, np.random.RandomState):
        return NumpyRandomState(thing)
    if torch is not None and isinstance(thing, torch.Generator):
        return TorchGenerator(thing)
    if tf is not None and isinstance(thing, tf.random.Generator):
        return TensorFlowGenerator(thing)
    if keras is not None and isinstance(thing, keras.random.SeedGenerator):
        return KerasSeedGenerator(thing.state)
    return None


class _Adapter:
    """The base class of the RNG adapters."""

    def __init__(self, generator: Any):
        self.generator = generator


class PythonGenerator(_Adapter):
    """Adapter for ``random`` and ``random.Random``."""

    def read(self) -> Any:
        """Return the version, the Mersenne Twister state and the cached Gaussian."""
        return self._packed(self.generator.getstate())

    def write(self, state: Any) -> None:
        version, words, normal = state
        self.generator.setstate((version, tuple(int(word) for word in words), normal))

    def seeded(self, seed: int) -> Any:
        return self._packed(random.Random(seed).getstate())

    @staticmethod
    def _packed(state: tuple[Any, ...]) -> list[Any]:
        version, words, normal = state
        return [version, np.array(words, np.uint32), normal]


class NumpyGenerator(_Adapter):
    """Adapter for ``numpy.random.Generator``."""

    def read(self) -> Any:
        """Return the bit generator's state and its seed sequence."""
        return self._with_seeds(self.generator.bit_generator)

    def write(self, state: Any) -> None:
        bits, seeds = self.generator.bit_generator, state.get("seeds")
        if seeds is None:  # A checkpoint of version 0.1, or a custom seed sequence.
            bits.state = state
            return
        # No attribute sets the seeds; unpickling calls this.
        bits.__setstate__((state, np.random.SeedSequence(**seeds)))

    def seeded(self, seed: int) -> Any:
        return self._with_seeds(type(self.generator.bit_generator)(seed))

    @staticmethod
    def _with_seeds(bits: Any) -> dict[str, Any]:
        seeds = bits.seed_seq
        if not isinstance(seeds, np.random.SeedSequence):
            return dict(bits.state)
        return {**bits.state, "seeds": {**seeds.state, "spawn_key": list(seeds.spawn_key)}}


class NumpyRandomState(_Adapter):
    """Adapter for ``numpy.random`` and ``numpy.random.RandomState``."""

    def read(self) -> Any:
        """Return the bit generator's state and the cached Gaussian."""
        return self.generator.get_state(legacy=False)

    def write(self, state: Any) -> None:
        self.generator.set_state(state)

    def seeded(self, seed: int) -> Any:
        return np.random.RandomState(np.random.MT19937(seed)).get_state(legacy=False)


def _as_torch_state(state: Any) -> Any:
    """Return the tensor for a state of torch's that `ProcessGenerators` has stored as an array."""
    return sys.modules["torch"].tensor(state) if isinstance(state, np.ndarray) else state


class TorchGenerator(_Adapter):
    """Adapter for a ``torch.Generator`` on any device."""

    def read(self) -> Any:
        return self.generator.get_state()

    def write(self, state: Any) -> None:
        self.generator.set_state(_as_torch_state(state))

    def seeded(self, seed: int) -> Any:
        return type(self.generator)(self.generator.device).manual_seed(seed).get_state()


class DeviceGenerator:
    """The default generator of one accelerator. Accessing it creates no context on the device."""

    def __init__(self, module: Any, index: int):
        self._module = module
        self._index = index

    def read(self) -> Any:
        return self._module.get_rng_state(self._index)

    def write(self, state: Any) -> None:
        self._module.set_rng_state(_as_torch_state(state), self._index)

    def seeded(self, seed: int) -> Any:
        """Seed the current device's generator temporarily; all devices use one state format."""
        before = self._module.get_rng_state()
        self._module.manual_seed(seed)
        state = self._module.get_rng_state()
        self._module.set_rng_state(before)
        return state


class TensorFlowGenerator(_Adapter):
    """Adapter for ``tensorflow.random.Generator``."""

    def read(self) -> Any:
        return self.generator.state.numpy()

    def write(self, state: Any) -> None:
        """Set the state in place, so that functions traced with this generator see it too."""
        self.generator.reset(state)

    def seeded(self, seed: int) -> Any:
        return type(self.generator).from_seed(seed, self.generator.algorithm).state.numpy()


class KerasSeedGenerator(_Adapter):
    """Adapter for the state variable of a ``keras.random.SeedGenerator``: a seed and a counter."""

    def read(self) -> Any:
        return np.array(host_array(self.generator))

    def write(self, state: Any) -> None:
        self.generator.assign(state)

    def seeded(self, seed: int) -> Any:
        """Return the state for a seed, of which Keras uses 31 bits."""
        return np.array([seed % 2**31, 0], self.read().dtype)


def _process_generators() -> dict[str, SavableGenerator]:
    """Return the global RNGs of the libraries that are imported.

    RNGs that a framework creates lazily are not created here, because that would draw from another
    RNG or allocate device memory.
    """
    found: dict[str, SavableGenerator] = {}
    if "tensorflow" in sys.modules:
        found["tensorflow"] = _tensorflow_generator()
        found["tensorflow.seeds"] = TensorFlowSeed()
    if "keras" in sys.modules:
        found["keras"] = _keras_generator()
    torch = sys.modules.get("torch")
    if torch is not None:
        found["torch"] = TorchGenerator(torch.default_generator)
        found |= _device_generators()
        found |= order_states()
    found["numpy"] = NumpyRandomState(np.random)
    found["python"] = PythonGenerator(random)
    return found


def _device_generators() -> dict[str, SavableGenerator]:
    """Return the generators of the accelerators, or none if the script has not used one.

    They are numbered from the current device, whose index may be different after a restart:
    ``cuda.0`` is always the rank's own GPU.
    """
    module = gpu_module()
    if module is None or not getattr(module, "is_initialized", lambda: True)():  # MPS has none.
        return {}
    count = module.device_count()
    own = module.current_device() if count > 1 else 0
    return {
        f"{gpu_type()}.{number}": DeviceGenerator(module, (own + number) % count)
        for number in range(count)
    }


class LazyGenerator:
    """Adapter for a generator that is created on first use; until then its state is empty."""

    def __init__(
        self, find: Callable[[], Any], replace: Callable[[Any], None], make: Callable[[], Any]
    ):
        """Wrap a lazily created generator.

        Args:
            find: Returns the generator, or None before its first use.
            replace: Replaces the generator, or resets it with None.
            make: Creates a new generator.
        """
        self._find = find
        self._replace = replace
        self._make = make

    def read(self) -> list[Any]:
        generator = self._find()
        return [] if generator is None else [_savable(generator).read()]

    def write(self, state: Sequence[Any]) -> None:
        if not state:
            self._replace(None)
            return
        if self._find() is None:
            self._replace(self._make())
        _savable(self._find()).write(state[0])

    def seeded(self, seed: int) -> list[Any]:
        return [_savable(self._make()).seeded(seed)]


def _savable(generator: Any) -> SavableGenerator:
    found = savable_generator(generator)
    assert found is not None
    return found


def _tensorflow_generator() -> LazyGenerator:
    import tensorflow as tf
    from tensorflow.python.ops import stateful_random_ops

    return LazyGenerator(
        lambda: stateful_random_ops.global_generator,
        tf.random.set_global_generator,
        lambda: tf.random.Generator.from_seed(0),
    )


_KERAS_GENERATOR = "global_seed_generator"  # Keras has a constant for it from 3.13 on


def global_keras_generator() -> Any:
    """Return the ``SeedGenerator`` of unseeded ``keras.random`` calls, or None before the first."""
    from keras.src.backend.common import global_state

    return global_state.get_global_attribute(_KERAS_GENERATOR)


def _keras_generator() -> LazyGenerator:
    import keras
    from keras.src.backend.common import global_state

    return LazyGenerator(
        global_keras_generator,
        lambda generator: global_state.set_global_attribute(_KERAS_GENERATOR, generator),
        lambda: keras.random.SeedGenerator(0, name="seed_generator"),
    )


class TensorFlowSeed:
    """The seed of ``tensorflow.random.set_seed``, from which eager operations get their seeds.

    Operations within a ``tf.function`` have counters of their own, which cannot be read.
    """

    def read(self) -> dict[str, Any]:
        """Return the global seed, and the state of the RNG that generates op-level seeds."""
        context = self._context()
        if context._seed is None:
            return {"seed": None}
        return {"seed": int(context._seed), "operations": PythonGenerator(context._rng).read()}

    def write(self, state: dict[str, Any]) -> None:
        import tensorflow as tf

        if state["seed"] is None:
            if self._context()._seed is not None:
                tf.random.set_seed(None)
            return
        tf.random.set_seed(state["seed"])
        PythonGenerator(self._context()._rng).write(state["operations"])

    def switch(self, state: dict[str, Any]) -> None:
        """Like `write`, but existing operations continue instead of repeating their numbers."""
        context = self._context()
        if state["seed"] is None or context._seed is None:
            self.write(state)
            return
        context._seed = state["seed"]  # `set_seed` would also reset the counters of all kernels.
        PythonGenerator(context._rng).write(state["operations"])

    def seeded(self, seed: int) -> dict[str, Any]:
        return {"seed": seed % 2**31, "operations": PythonGenerator(None).seeded(seed)}

    @staticmethod
    def _context() -> Any:
        from tensorflow.python.eager import context

        return context.context()
