"""A user's PyTorch script, which ``make lint`` type-checks and nothing runs.

Each ``type: ignore`` marks a wrong call. Strict mode reports one that is unused, so the check fails
if the signatures stop rejecting that call.
"""

from typing import assert_type

import torch

import hpc_dl.torch as hvd
from hpc_dl import compress, strategies
from hpc_dl.reduce import Traffic


class Negate:
    """A compressor with Horovod's interface and no base class."""

    @staticmethod
    def compress(tensor: torch.Tensor) -> tuple[torch.Tensor, None]:
        return -tensor, None

    @staticmethod
    def decompress(tensor: torch.Tensor, ctx: None) -> torch.Tensor:
        return -tensor


def train(model: torch.nn.Module, x: torch.Tensor) -> None:
    # Horovod's scripts use one variable for both optimizers.
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters(), op=hvd.Average)
    hvd.broadcast_optimizer_state(optimizer, root_rank=0)
    schedule = torch.optim.lr_scheduler.StepLR(optimizer, step_size=10)
    scaler = torch.amp.GradScaler()

    optimizer.zero_grad()
    scaler.scale(model(x).sum()).backward()
    optimizer.synchronize()
    scaler.unscale_(optimizer)
    with optimizer.skip_synchronize():
        scaler.step(optimizer)
    schedule.step()
    assert_type(optimizer.traffic(), Traffic)


def members(plain: torch.optim.Adam, model: torch.nn.Module, loss: torch.Tensor) -> None:
    optimizer = hvd.DistributedOptimizer(plain, shard="gradients")
    assert_type(optimizer.step(), None)
    assert_type(optimizer.step(lambda: loss), torch.Tensor)
    assert_type(optimizer.receipt(), strategies.StepResult | None)
    optimizer.load_compression_state(optimizer.compression_state())
    optimizer.gather_during_forward(model)
    optimizer.consolidate_state_dict(to=0)
    optimizer.finish()

    optimizer.synchronize(True)  # type: ignore[call-arg]
    optimizer.set_backward_passes_per_step("2")  # type: ignore[arg-type]
    optimizer.consolidate_state_dict(to=None)  # type: ignore[arg-type]


def options(plain: torch.optim.Adam, model: torch.nn.Module, half: bool) -> None:
    cast = hvd.Compression.fp16 if half else hvd.Compression.none
    spec = {"name": "topk", "ratio": 0.01}
    rules = [("*.bias", "none"), ("*", compress.make("topk"))]
    hvd.DistributedOptimizer(plain, compression=cast, groups=2)
    hvd.DistributedOptimizer(plain, compression=Negate, groups=[list(model.parameters())])
    hvd.DistributedOptimizer(plain, compression="fp16", strategy="local_sgd:every=8")
    hvd.DistributedOptimizer(plain, compression=spec, strategy=strategies.make("diloco"))
    hvd.DistributedOptimizer(plain, compression=rules)
    hvd.DistributedOptimizer(plain, compression=[compress.only("fc.*", "int8"), ("*", "fp16")])
    hvd.DistributedOptimizer(hvd.OneBitAdam(model.parameters(), freeze_step=100))
    hvd.comm_hook(compression=compress.unchecked("topk"))
    hvd.shard_in_node(model, hvd.Compression.bf16, strategy={"name": "diloco", "every": 8})

    hvd.DistributedOptimizer(plain, compression=torch.float16)  # type: ignore[arg-type]
    hvd.DistributedOptimizer(plain, groups=[["fc.weight"]])  # type: ignore[list-item]
    hvd.DistributedOptimizer(plain, strategy=8)  # type: ignore[arg-type]
    hvd.parallelize(model, compression=16)  # type: ignore[arg-type]


def pipelines(model: torch.nn.Module, x: torch.Tensor, y: torch.Tensor) -> None:
    pipeline = hvd.pipeline(model, microbatches=4, example_inputs=x)
    assert_type(pipeline.step(x, y, torch.nn.functional.mse_loss), torch.Tensor)
    pipeline.step((x, y))
    pipeline.evaluate({"input_ids": x, "labels": y})

    pipeline.step(model)  # type: ignore[arg-type]
