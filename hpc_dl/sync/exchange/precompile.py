"""Compile the kernels of a compression before the first step, and test them against eager ones.

Every rank compiles for itself, in one thread and without communicating, so the time does not grow
with the job. The caches are Inductor's, which the launcher keeps on each node's own disk. The ranks
compare the outcome when they create a reducer, and use compiled phases only if all have them.
"""

import logging
import os
import time
import warnings
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

import torch

from hpc_dl.compress import BlockCodec, Policy, Scheme, Unit, policy_of
from hpc_dl.compress.device import kernels_of
from hpc_dl.compress.device.base import CONDITIONAL_COPIES
from hpc_dl.compress.device.blocks import ORDERED_RANKS, Phases
from hpc_dl.compress.device.compiler import compile_phases
from hpc_dl.errors import OptionError
from hpc_dl.sync.auto.cost import SimulatedCommunicator
from hpc_dl.sync.exchange.blocks import COMPILED, BlockExchange, compiled_key
from hpc_dl.sync.exchange.device_memory import ResidentMemory

log = logging.getLogger("hpc_dl.compress")

#: ``1`` or ``0`` turns compilation on or off.
VARIABLE = "HPC_DL_COMPILE_CODECS"
DEFAULT = "1"
#: The device types for which codecs are compiled. ROCm's is also ``cuda``.
DEVICE_TYPES = ("cuda",)
#: The fraction of test values that may differ by more than rounding. A fused sum has another
#: order, and a scale that differs in its last bit moves a rare value to the next level.
MOST_DIFFERENCES = 1e-3

_attempted: set[object] = set()


def precompile(policy: Policy, ranks: int, device: torch.device, speaks: bool) -> None:
    """Compile what a policy may need on a device; what fails to compile runs eagerly.

    Args:
        ranks: The number of ranks that average together.
        speaks: Whether this rank logs its progress.

    Raises:
        OptionError: The environment variable has an invalid value.
    """
    text = os.environ.get(VARIABLE) or DEFAULT
    if text not in ("0", "1"):
        raise OptionError.unknown(VARIABLE, text, ("0", "1"))
    if text == "0" or device.type not in DEVICE_TYPES:
        return
    ranks = min(ranks, ORDERED_RANKS + 1)
    policies = [policy, *map(policy_of, policy.auto.candidates if policy.auto else ())]
    for scheme in [rule.scheme for each in policies if each.lossy for rule in each.rules]:
        kernels = kernels_of(scheme.compressor)
        if kernels is not None:
            _attempt("the conditional copy", device, partial(_prepare_copy, device), speaks)
        if isinstance(kernels, BlockCodec):
            key = (compiled_key(scheme, device), ranks)
            prepare = partial(_prepare_phases, scheme, ranks, device)
            _attempt(f"the codec {scheme.name!r}", key, prepare, speaks)


def _attempt(subject: str, key: object, prepare: Callable[[], None], speaks: bool) -> None:
    if key in _attempted:
        return
    _attempted.add(key)
    if speaks:
        log.info("compression: compiling %s, which can take a minute", subject)
    began = time.perf_counter()
    try:
        # The script's modes must not reach the trace, nor the compiler's warnings the script.
        with (
            torch.inference_mode(False),
            torch.no_grad(),
            torch.autocast("cuda", enabled=False),
            warnings.catch_warnings(action="ignore"),
        ):
            prepare()
    except Exception as error:
        log.debug("compression: compiling %s has failed", subject, exc_info=True)
        if speaks:
            log.warning(
                "compression: %s runs eagerly, which is several times slower, because it could not "
                "be compiled (%s: %.300s). Set %s=0 to skip the attempt",
                subject,
                type(error).__name__,
                " ".join(str(error).split()),
                VARIABLE,
            )
    else:
        if speaks:
            log.info("compression: compiled %s in %.0f s", subject, time.perf_counter() - began)


def _prepare_copy(device: torch.device) -> None:
    from hpc_dl.compress.device.triton_copy import copy_unless

    ones = torch.ones(300_001, dtype=torch.float32, device=device)
    for flag in (True, False):
        target = torch.zeros_like(ones)
        copy_unless(ones.new_full((), flag, dtype=torch.bool), ones, target)
        if not torch.equal(target, ones * (not flag)):
            raise ArithmeticError("its result is wrong")
    CONDITIONAL_COPIES[device] = copy_unless


def _prepare_phases(scheme: Scheme, ranks: int, device: torch.device) -> None:
    codec = kernels_of(scheme.compressor)
    phases = compile_phases(codec, scheme.residual != "off", ranks, device)
    for size in (ranks,) if ranks <= ORDERED_RANKS else (2, ranks):
        # Shards of a single block, and shards of several with a short block at the end.
        for values in (size * codec.block, size * 5 * codec.block - codec.block // 3):
            steps = partial(_test_steps, scheme, size, values, device)
            for found, wanted in zip(steps(phases), steps(Phases.eager(codec)), strict=True):
                close = torch.isclose(found, wanted, rtol=1e-5, atol=1e-5, equal_nan=True)
                if (~close).sum() > MOST_DIFFERENCES * len(close):
                    raise ArithmeticError("its results differ from those of the eager functions")
    COMPILED.setdefault(compiled_key(scheme, device), {})[ranks] = phases


def _test_steps(
    scheme: Scheme, ranks: int, values: int, device: torch.device, phases: Phases
) -> Iterable[torch.Tensor]:
    """Return the results and the residuals of three steps, of which the second is not finite."""
    plain = Scheme(scheme.compressor, "off" if scheme.residual == "off" else "fp32")
    comm = SimulatedCommunicator(ranks, has_device_streams=True)
    generator = torch.Generator("cpu").manual_seed(0)
    results = []
    try:
        exchange = BlockExchange(comm, Unit.single("", (values,)), plain, 0, ResidentMemory(device))
        exchange.phases = phases
        for step in range(3):
            bucket: Any = torch.randn(
                values, generator=generator, dtype=torch.float32, device="cpu"
            )
            if step == 1:
                bucket[-1] = torch.nan
            bucket = bucket.to(device)
            exchange.run(bucket, step)
            results += [bucket, *exchange.clone_state().values()]
    finally:
        comm.close()
    return results
