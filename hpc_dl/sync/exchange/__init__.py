"""Average a compressed bucket: the compressor's reduction class decides by which collectives."""

import importlib
from typing import Any

from hpc_dl.comm import Communicator
from hpc_dl.compress import AllReduced, Codec, Scheme, Unit
from hpc_dl.compress.powersgd import PowerSgd
from hpc_dl.sync.exchange.base import Exchange, Health
from hpc_dl.sync.exchange.gather import GatherExchange
from hpc_dl.sync.exchange.rounds import LowRankExchange, RoundsExchange
from hpc_dl.sync.exchange.two_phase import TwoPhaseExchange

__all__ = ["Exchange", "Health", "make_exchange"]


def make_exchange(
    comm: Communicator, unit: Unit, scheme: Scheme, seed: int = 0, device: Any = None
) -> Exchange:
    """Make the exchange for a scheme's compressor.

    Args:
        device: of torch, where buckets are tensors; the compressor must have kernels for them
            (``hpc_dl.compress.device.has_kernels``). By default they are arrays of the host.
    """
    if device is not None:
        module = importlib.import_module("hpc_dl.sync.exchange.device")  # loads torch
        exchange: Exchange = module.make_device_exchange(comm, unit, scheme, seed, device)
        return exchange
    kind: type[Exchange] = GatherExchange
    # Not a subclass, which may have rounds of its own.
    if type(scheme.compressor) is PowerSgd and scheme.residual == "fp32":
        kind = LowRankExchange
    elif isinstance(scheme.compressor, AllReduced):
        kind = RoundsExchange
    elif isinstance(scheme.compressor, Codec):
        kind = TwoPhaseExchange
    return kind(comm, unit, scheme, seed)
