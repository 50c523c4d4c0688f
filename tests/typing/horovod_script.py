"""A script with Horovod's collectives, which ``make lint`` type-checks and nothing runs.

Each ``type: ignore`` marks a wrong call, which the signatures must reject.
"""

from typing import assert_type

import torch

import hpc_dl.torch as hvd


class Half(hvd.Compressor):
    """A compressor that declares the type of its context."""

    @staticmethod
    def compress(tensor: torch.Tensor) -> tuple[torch.Tensor, torch.dtype]:
        return tensor.half(), tensor.dtype

    @staticmethod
    def decompress(tensor: torch.Tensor, ctx: torch.dtype) -> torch.Tensor:
        return tensor.to(ctx)


def collectives(x: torch.Tensor, half: bool) -> None:
    hvd.init([0, 1])
    cast = hvd.Compression.fp16 if half else hvd.Compression.none
    assert_type(hvd.allreduce(x, compression=cast), torch.Tensor)
    hvd.grouped_allreduce([x], compression=Half)
    hvd.reducescatter(x, compression="bf16", op=hvd.Sum)
    assert_type(hvd.alltoall(x), torch.Tensor)
    assert_type(hvd.alltoall(x, splits=[1, 1]), tuple[torch.Tensor, torch.Tensor])
    assert_type(hvd.alltoall(x, x), tuple[torch.Tensor, torch.Tensor])

    hvd.allreduce(x, compression=16)  # type: ignore[arg-type]


def state(model: torch.nn.Module, optimizer: torch.optim.SGD, indices: torch.Tensor) -> None:
    hvd.broadcast_parameters(model.state_dict())
    hvd.broadcast_parameters(model.named_parameters())
    hvd.broadcast_parameters(list(model.parameters()))
    sampler = hvd.elastic.ElasticSampler(range(8))
    sampler.record_indices(indices)
    elastic = hvd.elastic.TorchState(model, optimizer, sampler=sampler, epoch=0)
    elastic.epoch += 1
    elastic.model.train()

    hvd.broadcast_parameters(model)  # type: ignore[arg-type]
