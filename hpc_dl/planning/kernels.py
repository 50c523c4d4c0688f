"""The compute costs of compression in a plan: measured on this machine's CPU, or a GPU's."""

import contextlib
import importlib
from collections.abc import Iterator, Sequence

from hpc_dl.compress import BlockCodec, Scheme
from hpc_dl.sync.auto.cost import ExchangeCost, MeasuredCosts, Network
from hpc_dl.sync.auto.measure import casts_of, elements_of, measure_cast, measure_work, schemes_of
from hpc_dl.sync.exchange.two_phase import HEADER_FIELDS
from hpc_dl.sync.reducer import BucketPlan

#: The timed runs per exchange. Messages depend on the world size, so each size is measured.
RUNS = 3
#: The microseconds that an H200 took for a bucket of ``GPU_BUCKET_BYTES``, as one of eight ranks,
#: with compiled codecs. ``benchmarks/gpu.py codecs`` measures them. Other quantizers are priced as
#: ``int8``, and the remaining compressors are measured on the CPU.
GPU_MICROSECONDS = {
    "cast": 35,
    "fp8": 59,
    "int8": 61,
    "int4": 89,
    "onebit": 97,
    "topk": 502,
    "powersgd": 372,
    "eden": 1801,
}
GPU_BUCKET_BYTES = 25 << 20


class CompressionCosts:
    """The compute costs of the casts and exchanges of some bucket plans."""

    def __init__(self, plans: Sequence[BucketPlan], on_gpu: bool):
        """Measure the casts, whose cost does not depend on the world size."""
        self._elements = elements_of(plans)
        self._schemes = schemes_of(plans)
        self._on_gpu = on_gpu
        casts = casts_of(plans)
        if on_gpu or not casts:
            self._casts = dict.fromkeys(casts, _gpu_seconds("cast"))
            return
        with _one_thread():
            self._casts = {name: measure_cast(name, self._elements) for name in casts}

    def costs(self, network: Network) -> MeasuredCosts:
        """Measure the exchanges for a network's world size, and return all costs of a step."""
        with _one_thread() if self._schemes else contextlib.nullcontext():
            exchanges = {s: self._exchange(s, network.for_scheme(s).size) for s in self._schemes}
        return MeasuredCosts(network, exchanges, self._casts, self._on_gpu)

    def _exchange(self, scheme: Scheme, size: int) -> ExchangeCost:
        # The run on the host also shows which collectives the exchange makes.
        cost = measure_work(scheme, size, self._elements, runs=RUNS)
        kind = scheme.name
        if type(scheme.compressor) in HEADER_FIELDS or isinstance(scheme.compressor, BlockCodec):
            kind = kind if kind in GPU_MICROSECONDS else "int8"
        is_known = self._on_gpu and kind in GPU_MICROSECONDS
        return cost._replace(seconds=_gpu_seconds(kind)) if is_known else cost


def _gpu_seconds(kind: str) -> float:
    """Return the seconds per byte of float32."""
    return 1e-6 * GPU_MICROSECONDS[kind] / GPU_BUCKET_BYTES


@contextlib.contextmanager
def _one_thread() -> Iterator[None]:
    """Import torch, so that its casts are used, and limit it to one thread within the context.

    On a busy login node, threads spend far longer waiting for each other than working.
    """
    try:
        torch = importlib.import_module("torch")
    except ImportError:
        yield
        return
    before = torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        yield
    finally:
        torch.set_num_threads(before)
