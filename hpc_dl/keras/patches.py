"""Change the trainer of Keras on torch, for models that have a distributed optimizer."""

import functools
from typing import Any

import keras

from hpc_dl.keras import backend
from hpc_dl.keras.distribution import is_distributed


@functools.cache
def leave_reduction_to_optimizers() -> None:
    """Keep Keras from reducing what a distributed optimizer reduces.

    Where a script has made a process group of ``torch.distributed``, later versions wrap each model
    in ``DistributedDataParallel`` and add its metrics up over the ranks.
    """
    kinds = (kind for kind in keras.Model.__mro__ if "_initialize_ddp" in vars(kind))
    trainer: Any = next(kinds, None)
    if trainer is None:
        return
    initialize_ddp, get_metrics_result = trainer._initialize_ddp, trainer.get_metrics_result

    @functools.wraps(initialize_ddp)
    def initialize_unless_distributed(model: Any) -> None:
        if _is_distributed(model):
            object.__setattr__(model, "ddp_model", None)  # of a plain optimizer before
        else:
            initialize_ddp(model)

    @functools.wraps(get_metrics_result)
    def get_own_metrics_result(model: Any) -> Any:
        if _is_distributed(model):
            return super(trainer, model).get_metrics_result()
        return get_metrics_result(model)

    trainer._initialize_ddp = initialize_unless_distributed
    trainer.get_metrics_result = get_own_metrics_result


@functools.cache
def overlap_with_backward() -> None:
    """Have the optimizer watch the backward pass of ``train_step``, which ``apply`` follows."""
    if backend.NAME != "torch":
        return
    trainer: Any = next(kind for kind in keras.Model.__mro__ if "train_step" in vars(kind))
    train_step = trainer.train_step

    @functools.wraps(train_step)
    def watched_step(model: Any, data: Any) -> Any:
        is_compiled = model.jit_compile and not model.run_eagerly  # Then no hooks run.
        if is_compiled or not is_distributed(model.optimizer):
            return train_step(model, data)
        with model.optimizer.distribution.watching(model.trainable_weights):
            return train_step(model, data)

    trainer.train_step = watched_step


def _is_distributed(model: Any) -> bool:
    optimizer = getattr(model, "optimizer", None)
    return is_distributed(optimizer) or is_distributed(getattr(optimizer, "inner_optimizer", None))
