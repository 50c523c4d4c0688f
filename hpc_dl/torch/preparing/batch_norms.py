"""Synchronize a model's batch norms in place, so that they keep their identity and their type."""

import torch
from torch.nn.modules.batchnorm import _BatchNorm

from hpc_dl.errors import UnsupportedError
from hpc_dl.torch.sync_batch_norm import SyncBatchNorm, synchronized_class
from hpc_dl.training.dynamo import inlined
from hpc_dl.training.shares import in_hand

_KNOWN_FORWARDS = (_BatchNorm.forward, torch.nn.SyncBatchNorm.forward)


def synchronize_batch_norms(model: torch.nn.Module) -> None:
    """Let the batch norms of a model use the statistics of all ranks."""
    for layer in model.modules():
        if not isinstance(layer, _BatchNorm) or isinstance(layer, SyncBatchNorm):
            continue
        if type(layer).forward in _KNOWN_FORWARDS:
            layer.__class__ = synchronized_class(type(layer))
        else:  # It may be frozen, so only its use can prove an error.
            layer.register_forward_pre_hook(_refuse_local_statistics)


@inlined
def _refuse_local_statistics(layer: _BatchNorm, _: object) -> None:
    if layer.training and in_hand.is_divided and not in_hand.is_whole:
        raise UnsupportedError(
            f"prepare() cannot synchronize {type(layer).__name__}, which has a forward() of its "
            "own, so it would normalize only this rank's share of the batch. Derive the layer from "
            "hvd.SyncBatchNorm and call super().forward(), or keep it in evaluation mode"
        )
