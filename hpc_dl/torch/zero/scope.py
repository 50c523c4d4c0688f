"""Decide how an optimizer may be sharded: by rows, by parameter, or not at all.

No trial can prove that an update is elementwise, so only PyTorch's own elementwise optimizers are
sharded by rows. All others get full parameters, after a trial that looks for evidence that the
update of one parameter depends on the others.
"""

import copy
import inspect
from collections.abc import Iterator, Mapping, MutableMapping, Sequence
from numbers import Real
from types import FunctionType, ModuleType
from typing import Any, NamedTuple

import torch

from hpc_dl.errors import UnsupportedError
from hpc_dl.sync.zero.scope import SHAPE, Scope
from hpc_dl.torch.server_optimizer import ELEMENTWISE_OPTIMIZERS, Recipe

#: The attributes that wrapping adds to an optimizer.
_OURS = "_sharded", "_synchronizer", "_joined", "_forward", "_whole_state"
#: The gradient scales of consecutive trial steps; the large one triggers any built-in clipping.
_SCALES = 1e-2, 1e4, 1.0
#: The trial skips ahead to these steps, and to every integer option, which may be a warm-up.
_LATE_STEPS = 1_000, 100_000
#: Step counters in float32 are exact up to here.
_LAST_STEP = (1 << 24) - 2


class Sharding(NamedTuple):
    """How an optimizer may be sharded."""

    scope: Scope
    needs_parameters: bool = False
    """Whether it fails, or stops counting steps, on a rank that owns no parameter of a group."""


class _Run(NamedTuple):
    """The results of one copy of the optimizer in a trial."""

    weights: list[dict[int, torch.Tensor]]
    """The parameters after each step, by number."""
    options: dict[Any, torch.Tensor]
    """The numeric options of the group, and the numeric state that belongs to no parameter."""
    attributes: dict[Any, torch.Tensor]
    """The numeric attributes of the optimizer."""


def find_sharding(
    optimizer: torch.optim.Optimizer, kind: type, groups: Sequence[Mapping[str, Any]]
) -> Sharding:
    """Return how some parameter groups of an optimizer may be sharded.

    Args:
        kind: The user's class; ``optimizer`` may be an instance of a subclass.

    Raises:
        UnsupportedError: Sharding could change the optimizer's results.
    """
    if callable(getattr(kind, "train", None)) and callable(getattr(kind, "eval", None)):
        raise refusal(kind, "its train() and eval() change the weights outside step()")
    if _is_elementwise(kind):
        return Sharding(Scope.ELEMENTS)
    recipe = Recipe.of(optimizer, kind, {})
    recipe = recipe._replace(others={k: v for k, v in recipe.others.items() if k not in _OURS})
    parameters = {id(p) for group in optimizer.param_groups for p in group["params"]}
    given = [{k: v for k, v in group.items() if k != "params"} for group in groups]
    for holder in (recipe.others, *given):
        for name, value in holder.items():
            if _refers_to(value, parameters, set()):
                raise refusal(kind, f"it refers to its parameters in {name!r}, not only in groups")
    needs_parameters, tried = False, set()
    for group in groups:
        options, shapes = _trial_options(group), _trial_shapes(group["params"])
        if (key := repr((options, shapes))) not in tried:
            tried.add(key)
            with torch.random.fork_rng(devices=[]), torch.compiler.set_stance("force_eager"):
                needs_parameters |= _try_group(recipe, options, shapes)
    return Sharding(Scope.TENSORS, needs_parameters)


def find_scope(optimizer: torch.optim.Optimizer) -> Scope:
    """Return the scope of an optimizer's update, over all its groups; see ``find_sharding``."""
    return find_sharding(optimizer, type(optimizer), optimizer.param_groups).scope


def refusal(kind: type, reason: str) -> UnsupportedError:
    """Return the error for an optimizer that cannot be sharded."""
    return UnsupportedError(
        f"{kind.__name__} cannot be sharded: {reason}. Remove shard=, or use another optimizer"
    )


def _is_elementwise(kind: type) -> bool:
    """Return whether a class is one of PyTorch's elementwise optimizers, with the same update."""
    base = next((each for each in kind.__mro__ if each in ELEMENTWISE_OPTIMIZERS), None)
    return base is not None and all(
        # torch wraps `step` when a class is first instantiated.
        inspect.unwrap(getattr(kind, name)) is inspect.unwrap(getattr(base, name))
        for name in ("step", "_init_group")
    )


def _refers_to(value: Any, ids: set[int], seen: set[int]) -> bool:
    """Return whether a value contains one of the objects with these ids, or such an id."""
    if id(value) in ids or (type(value) is int and value in ids):
        return True
    if id(value) in seen or isinstance(value, torch.Tensor | type | ModuleType | FunctionType):
        return False
    seen.add(id(value))
    if isinstance(value, Mapping):
        inside = [*value.keys(), *value.values()]
    elif isinstance(value, list | tuple | set | frozenset):
        inside = list(value)
    else:
        inside = list(getattr(value, "__dict__", {}).values())
    return any(_refers_to(each, ids, seen) for each in inside)


def _trial_options(group: Mapping[str, Any]) -> dict[str, Any]:
    options = {k: v for k, v in group.items() if k not in ("params", "param_names", "initial_lr")}
    # A schedule may start at 0, where nothing would change.
    if isinstance(rate := options.get("lr"), torch.Tensor):
        options["lr"] = rate.detach().cpu().clamp_min(0.01)
    elif isinstance(rate, int | float):
        options["lr"] = max(rate, 0.01)
    if "capturable" in options:
        options["capturable"] = False
    return options


def _trial_shapes(parameters: Sequence[torch.Tensor]) -> list[tuple[int, ...]]:
    """Return two small shapes for the vectors of a group, and two for its other parameters."""
    kinds = sorted({p.ndim > 1 for p in parameters}) or [True]
    return [SHAPE if is_matrix else SHAPE[1:] for is_matrix in kinds for _ in range(2)]


def _try_group(
    recipe: Recipe, options: Mapping[str, Any], shapes: Sequence[tuple[int, ...]]
) -> bool:
    """Compare parameters that are trained together and alone; return ``needs_parameters``."""
    kind, numbered = recipe.kind, dict(enumerate(shapes))
    try:
        together = _train(recipe, options, numbered)
        alone = [_train(recipe, options, {number: shape}) for number, shape in numbered.items()]
    except Exception as error:
        reason = f"a trial step on small parameters failed ({type(error).__name__}: {error})"
        raise refusal(kind, reason) from error
    for number, run in enumerate(alone):
        if not _equal(
            {step: weights[number] for step, weights in enumerate(together.weights)},
            {step: weights[number] for step, weights in enumerate(run.weights)},
        ):
            raise refusal(kind, "the update of a parameter depends on the others, or is random")
        if not _equal(together.options, run.options) or not _equal(
            together.attributes, run.attributes
        ):
            raise refusal(kind, "it keeps statistics over all parameters, which no rank has")
    try:
        return not _equal(together.options, _train(recipe, options, {}).options)
    except Exception:
        return True


def _train(
    recipe: Recipe, options: Mapping[str, Any], shapes: Mapping[int, tuple[int, ...]]
) -> _Run:
    """Train a copy of the optimizer on parameters whose values depend only on their numbers."""
    generators = {number: torch.Generator("cpu").manual_seed(number) for number in shapes}

    def draw(number: int) -> torch.Tensor:
        return torch.randn(shapes[number], generator=generators[number], device="cpu")

    parameters = {number: torch.nn.Parameter(draw(number)) for number in shapes}
    # A step must not change the lists and tensors of the real optimizer.
    defaults, others, options = copy.deepcopy((recipe.defaults, recipe.others, options))
    made = recipe._replace(defaults=defaults, others=others).make(
        [{**options, "params": list(parameters.values())}]
    )
    weights = []

    def step(scale: float) -> None:
        for number, p in parameters.items():
            p.grad = draw(number) * scale
        with torch.enable_grad(), torch.device("cpu"):  # whatever the script's default device is
            made.step()
        weights.append({number: p.detach().clone() for number, p in parameters.items()})

    integers = {x for x in (*options.values(), *others.values()) if type(x) is int}
    late = sorted(x for x in {*integers, *_LATE_STEPS} if len(_SCALES) < x <= _LAST_STEP)
    for scale in _SCALES[:-1]:
        step(scale)
    before = {(id(place), key): float(value) for place, key, value in _numbers(made)}
    step(_SCALES[-1])
    counters = [
        (place, key)
        for place, key, value in _numbers(made)
        if before.get((id(place), key)) == float(value) - 1
    ]
    count = len(_SCALES)
    try:
        for target in late:
            skipped = max(0, target - 2 - count)
            for place, key in counters:
                place[key] = place[key] + skipped
            for scale in _SCALES:
                step(scale)
            count += skipped + len(_SCALES)
    except (ArithmeticError, LookupError, RuntimeError, ValueError):
        pass  # The optimizer has a step limit or cannot skip steps; compare the steps so far.
    shared = {k: v for k, v in made.state.items() if not isinstance(k, torch.Tensor)}
    return _Run(weights, _leaves({"group": made.param_groups[0], **shared}), _leaves(vars(made), 1))


def _numbers(optimizer: Any) -> Iterator[tuple[MutableMapping[Any, Any], Any, Any]]:
    """Yield the container, key and value of every number that might count steps."""
    states = [state for state in optimizer.state.values() if isinstance(state, dict)]
    for place in (vars(optimizer), optimizer.param_groups[0], optimizer.state, *states):
        for key, value in place.items():
            if isinstance(value, Real) or (type(value) is torch.Tensor and value.numel() == 1):
                yield place, key, value


def _leaves(values: Mapping[Any, Any], depth: int = 2) -> dict[Any, torch.Tensor]:
    """Return the numbers and tensors in nested dicts, by their path."""
    found: dict[Any, torch.Tensor] = {}
    for key, value in values.items():
        if isinstance(value, torch.Tensor):
            found[key] = value
        elif isinstance(value, Real):
            found[key] = torch.tensor(float(value), dtype=torch.float64, device="cpu")
        elif isinstance(value, Mapping) and depth > 1:
            found.update({(key, inner): x for inner, x in _leaves(value, depth - 1).items()})
    return found


def _equal(one: Mapping[Any, torch.Tensor], other: Mapping[Any, torch.Tensor]) -> bool:
    if one.keys() != other.keys():
        return False
    pairs = [(x, other[key]) for key, x in one.items()]
    return all(x.shape == y.shape and ((x == y) | (x.isnan() & y.isnan())).all() for x, y in pairs)
