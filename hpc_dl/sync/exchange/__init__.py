"""Exchanges: the collectives that average a compressed bucket, chosen by the compressor's class."""

import functools
from typing import Any

from hpc_dl.comm import Communicator
from hpc_dl.compress import AllReduced, Codec, Scheme, TensorCodec, Unit
from hpc_dl.compress.eden import Eden
from hpc_dl.compress.powersgd import PowerSgd
from hpc_dl.sync.exchange.base import Exchange, Health
from hpc_dl.sync.exchange.eden import EdenExchange
from hpc_dl.sync.exchange.gather import GatherExchange
from hpc_dl.sync.exchange.hierarchical import HierarchicalExchange, NodeSplit, supports_hierarchy
from hpc_dl.sync.exchange.rounds import LowRankExchange, RoundsExchange
from hpc_dl.sync.exchange.two_phase import (
    HEADER_FIELDS,
    BatchedTwoPhaseExchange,
    TwoPhaseExchange,
    uses_flat_collectives,
)

__all__ = ["Exchange", "Health", "make_exchange"]


def make_exchange(
    comm: Communicator,
    unit: Unit,
    scheme: Scheme,
    seed: int = 0,
    device: Any = None,
    levels: NodeSplit | None = None,
) -> Exchange:
    """Create the exchange for a compression scheme.

    Args:
        device: The ``torch.device`` of the buckets, for which the compressor must have kernels
            (``hpc_dl.compress.device.has_kernels``). By default, buckets are NumPy arrays.
        levels: The result of ``find_node_split``, for hierarchical compression.
    """
    if levels is not None and unit.size and supports_hierarchy(scheme):
        outer = HierarchicalExchange
        if device is not None:
            from hpc_dl.sync.exchange.resident import ResidentHierarchicalExchange  # loads torch

            outer = ResidentHierarchicalExchange
        inner = functools.partial(make_exchange, seed=seed, device=device)
        return outer(comm, unit, scheme, levels, inner)
    if device is not None:
        from hpc_dl.sync.exchange.device import make_device_exchange  # loads torch

        return make_device_exchange(comm, unit, scheme, seed, device)
    kind: type[Exchange] = GatherExchange
    # Subclasses are excluded, because they may define their own rounds.
    if type(scheme.compressor) is PowerSgd and scheme.residual == "fp32":
        kind = LowRankExchange
    elif isinstance(scheme.compressor, TensorCodec):
        from hpc_dl.sync.exchange.tensor_codec import TensorCodecExchange  # loads torch

        kind = TensorCodecExchange
    elif isinstance(scheme.compressor, AllReduced):
        kind = RoundsExchange
    elif isinstance(scheme.compressor, Eden):
        kind = EdenExchange
    elif isinstance(scheme.compressor, Codec):
        batched = uses_flat_collectives(comm) and type(scheme.compressor) in HEADER_FIELDS
        kind = BatchedTwoPhaseExchange if batched else TwoPhaseExchange
    return kind(comm, unit, scheme, seed)
