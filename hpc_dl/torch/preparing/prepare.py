"""`prepare`: one call that distributes the objects of a single-GPU script."""

from collections.abc import Mapping, Sequence
from typing import Any

from torch.nn import Module
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.utils import data, swap_tensors

from hpc_dl import world
from hpc_dl.core.lazy import is_instance
from hpc_dl.errors import OptionError
from hpc_dl.health.instrumentation import watch_steps
from hpc_dl.torch.basics import device, init
from hpc_dl.torch.functions import broadcast_parameters
from hpc_dl.torch.optimizer import DistributedOptimizer
from hpc_dl.torch.parameters import SharedParamGroups
from hpc_dl.torch.preparing.batch_norms import synchronize_batch_norms
from hpc_dl.torch.preparing.loader import PreparedLoader, prepared_models
from hpc_dl.torch.preparing.loader_checks import check_divisible, check_same_data
from hpc_dl.torch.preparing.random_streams import separate_random_states


def prepare(*objects: Any, **options: Any) -> Any:
    """Distribute models, optimizers and loaders, so that the ranks take the steps of one process.

    Collective: every rank must call it. It calls ``init()`` if the script has not.

    A model is changed in place. It moves to ``device()``, its batch norms use the statistics of the
    whole batch, and it gets the weights of rank 0. An optimizer is wrapped by
    ``DistributedOptimizer``, and its schedulers may be created before or after that.

    A ``torch.utils.data.DataLoader`` is replaced by one that yields the same batches in the same
    order, on the device. If gradients are enabled and a prepared model is in training mode when a
    loop begins, the ranks divide each batch, so pass the loss through `batch_mean`. In any other
    loop, every rank gets the whole batches.

    Rank 0 keeps the script's random numbers. The other ranks draw their own during a divided loop,
    or from this call on if it has a model but no such loader.

    >>> model, optimizer, loader = hvd.prepare(model, optimizer, loader)  # doctest: +SKIP
    >>> for x, y in loader:  # doctest: +SKIP
    ...     optimizer.zero_grad()
    ...     hvd.batch_mean(F.cross_entropy(model(x), y)).backward()
    ...     optimizer.step()

    Args:
        *objects: Models, optimizers and loaders, in any order. A scheduler, an ``hvd.DataLoader``,
            and an optimizer or a loader that is already prepared, are returned as they are.
        **options: The options of ``DistributedOptimizer``, such as ``compression="bf16"``.

    Returns:
        A tuple of the prepared objects in the given order, or the object if there is only one.

    Raises:
        OptionError: An object is of another type, a loader cannot be divided, or its data differs
            between the ranks. Raised on all ranks.
    """
    if not world.is_initialized():
        init()
    models = [x for x in objects if isinstance(x, Module)]
    optimizers = [x for x in objects if _is_optimizer(x) and not isinstance(x, SharedParamGroups)]
    loaders = [x for x in objects if _is_torch_loader(x)]
    _check_arguments(objects, options, has_optimizer=bool(optimizers))
    for loader in loaders:
        check_divisible(loader)
        check_same_data(loader)

    for model in models:
        _prepare_model(model)
    prepared: dict[int, object] = {
        id(x): _prepare_optimizer(x, models, options) for x in optimizers
    }
    prepared |= {id(x): PreparedLoader(x) for x in loaders}
    if loaders:
        watch_steps()
    elif models:
        separate_random_states()
    results = tuple(prepared.get(id(x), x) for x in objects)
    return results[0] if len(results) == 1 else results


def _is_optimizer(thing: object) -> bool:
    # Some wrappers of optimizers have only the interface of one.
    return isinstance(thing, Optimizer) or hasattr(thing, "param_groups")


def _is_torch_loader(thing: object) -> bool:
    is_ours = is_instance(thing, "hpc_dl.torch.loading.loader", "DataLoader")
    return isinstance(thing, data.DataLoader) and not (is_ours or isinstance(thing, PreparedLoader))


def _check_arguments(
    objects: Sequence[object], options: Mapping[str, object], has_optimizer: bool
) -> None:
    for thing in objects:
        if not (isinstance(thing, Module | data.DataLoader | LRScheduler) or _is_optimizer(thing)):
            raise OptionError(
                f"prepare() got a {type(thing).__name__}, but takes only models, optimizers, "
                "schedulers and torch's DataLoader, each as an argument of its own. With another "
                "kind of loader, shard the data with hpc_dl.data.ShardedSampler"
            )
    if options and not has_optimizer:
        raise OptionError(
            f"prepare() passes {next(iter(options))}= to DistributedOptimizer, but got no "
            "optimizer to wrap; give the option in the call that prepares the optimizer"
        )


def _prepare_model(model: Module) -> None:
    _move_in_place(model)
    if world.size() > 1 or world.current().group.is_elastic:
        synchronize_batch_norms(model)
    broadcast_parameters({**dict(model.named_buffers()), **model.state_dict()})
    prepared_models[id(model)] = model


def _move_in_place(model: Module) -> None:
    """Move a model to the device, and keep the parameter objects that its optimizers hold."""
    before = [
        (layer, name, p)
        for layer in model.modules()
        for name, p in layer.named_parameters(recurse=False, remove_duplicate=False)
    ]
    model.to(device())
    for layer, name, p in before:
        moved = getattr(layer, name)
        if moved is not p:  # On some accelerators, `to` creates new parameters.
            if p.device != moved.device:  # A tied parameter comes up again.
                swap_tensors(p, moved)
            setattr(layer, name, p)


def _prepare_optimizer(
    optimizer: Optimizer, models: Sequence[Module], options: Mapping[str, Any]
) -> Optimizer:
    names = {
        p: f"{number}.{name}" if len(models) > 1 else name
        for number, model in enumerate(models)
        for name, p in model.named_parameters()
    }
    parameters = [p for group in optimizer.param_groups for p in group["params"]]
    if others := [p for p in parameters if p not in names]:  # such as a learned temperature
        broadcast_parameters(others)
        names |= {p: f"parameter.{number}" for number, p in enumerate(others)}
    if getattr(optimizer, "state", None) and device().type != "cpu":
        optimizer.load_state_dict(optimizer.state_dict())  # It moves the state to the parameters.
    named = [(name, p) for p, name in names.items()]
    return DistributedOptimizer(optimizer, **{"named_parameters": named, **options})
