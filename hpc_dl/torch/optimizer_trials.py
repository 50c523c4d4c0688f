"""Find out whether an optimizer communicates, or couples the updates of its parameters.

ZeRO and parameter servers give each copy of an optimizer only some of the parameters, and most
strategies give each copy other weights. Trials on small tensors look for evidence that an optimizer
cannot work that way. They cannot prove that it can.
"""

import copy
import inspect
from collections.abc import Iterable, Iterator, Mapping, MutableMapping, Sequence
from contextlib import contextmanager, suppress
from numbers import Real
from types import FunctionType, ModuleType
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch.overrides import TorchFunctionMode
from torch.utils._python_dispatch import TorchDispatchMode

from hpc_dl.sync.zero.scope import SHAPE
from hpc_dl.torch.parameters import inner_optimizers
from hpc_dl.torch.server_optimizer import ELEMENTWISE_OPTIMIZERS, Recipe

#: The attributes that wrapping adds to an optimizer.
_OURS = (
    "_sharded",
    "_synchronizer",
    "_joined",
    "_forward",
    "_whole_state",
    "_zeroed",
    "_states_differ",
)
#: The gradient scales of consecutive trial steps; the large one triggers any built-in clipping.
_SCALES = 1e-2, 1e4, 1.0
#: The trial skips ahead to these steps, and to every integer option, which may be a warm-up.
_LATE_STEPS = 1_000, 100_000
#: Step counters in float32 are exact up to here.
_LAST_STEP = (1 << 24) - 2
#: The relative difference of two updates that may be rounding, as in Muon's bfloat16 iteration.
_ROUNDING = 0.1

Groups = Sequence[Mapping[str, Any]]


class _Run(NamedTuple):
    """The results of one copy of the optimizer in a trial."""

    weights: list[dict[int, torch.Tensor]]
    """The parameters at the start and after each step, by number."""
    options: dict[Any, torch.Tensor]
    """The numeric options of the group, and the numeric state that belongs to no parameter."""
    attributes: dict[Any, torch.Tensor]
    """The numeric attributes of the optimizer."""


def is_elementwise(kind: type) -> bool:
    """Return whether a class is one of PyTorch's elementwise optimizers, with the same update."""
    base = next((each for each in kind.__mro__ if each in ELEMENTWISE_OPTIMIZERS), None)
    return base is not None and all(
        # torch wraps `step` when a class is first instantiated.
        inspect.unwrap(getattr(kind, name)) is inspect.unwrap(getattr(base, name))
        for name in ("step", "_init_group")
    )


def find_reference(optimizer: torch.optim.Optimizer, kind: type, groups: Groups) -> str | None:
    """Return why a copy of an optimizer would still refer to the original's parameters, if so."""
    parameters = {id(p) for group in optimizer.param_groups for p in group["params"]}
    given = [{k: v for k, v in group.items() if k != "params"} for group in groups]
    for holder in (_recipe(optimizer, kind).others, *given):
        for name, value in holder.items():
            if _refers_to(value, parameters, set()):
                return f"it refers to its parameters in {name!r}, not only in groups"
    return None


def communicates(optimizer: torch.optim.Optimizer, kind: type, groups: Groups) -> bool:
    """Return whether an optimizer, or one that it wraps, uses ``torch.distributed`` to step.

    The trial ends before the first such call. It does not look for hpc_dl's own collectives.
    """
    if not dist.is_available() or not dist.is_initialized() or is_elementwise(kind):
        return False
    recipe = _recipe(optimizer, kind)
    if any(isinstance(value, dist.ProcessGroup) for value in recipe.others.values()):
        return True
    if any(communicates(x, type(x), x.param_groups) for x in inner_optimizers(optimizer)):
        return True
    if find_reference(optimizer, kind, groups):  # A trial could change the real parameters.
        return False
    try:
        for options, shapes in _trials(groups):
            operators = _StopOperators()  # type: ignore[no-untyped-call]
            with suppress(Exception), _isolated(), _StopFunctions(), operators:
                _train(recipe, options, shapes)
    except _Collective:
        return True
    return False


def find_coupling(
    optimizer: torch.optim.Optimizer, kind: type, groups: Groups, may_count: bool = False
) -> str | None:
    """Return why parameters cannot be divided among copies of an optimizer, if a trial shows it.

    Any exception from the optimizer's step is passed on.

    Args:
        may_count: Whether each copy may record numbers that depend only on which parameters it has.
    """
    recipe = _recipe(optimizer, kind)
    for options, shapes in _trials(groups):
        with _isolated():
            if reason := _try_group(recipe, options, shapes, may_count):
                return reason
    return None


def is_random(optimizer: torch.optim.Optimizer, kind: type, groups: Groups) -> bool:
    """Return whether two trials with the same gradients end with different weights."""
    recipe = _recipe(optimizer, kind)
    with _isolated():
        return not all(
            _equal(*(_train(recipe, options, shapes).weights[-1] for _ in range(2)))
            for options, shapes in _trials(groups)
        )


def needs_parameters(optimizer: torch.optim.Optimizer, kind: type, groups: Groups) -> bool:
    """Return whether an optimizer fails, or stops counting steps, if a group is empty."""
    recipe = _recipe(optimizer, kind)
    try:
        with _isolated():
            return not all(
                _equal(_train(recipe, options, shapes).options, _train(recipe, options, {}).options)
                for options, shapes in _trials(groups)
            )
    except Exception:
        return True


class _Collective(BaseException):
    """Ends a trial at its first collective, even in an optimizer that catches errors."""


class _StopFunctions(TorchFunctionMode):
    """Stops the collectives of process groups written in Python, which bypass the dispatcher."""

    def __torch_function__(
        self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Any = None
    ) -> Any:
        if getattr(func, "__module__", None) == dist.all_reduce.__module__:
            raise _Collective
        return func(*args, **(kwargs or {}))


class _StopOperators(TorchDispatchMode):
    """Stops all other collectives, including functional ones and methods of a process group."""

    def __torch_dispatch__(
        self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Any = None
    ) -> Any:
        if "c10d" in func.namespace:
            raise _Collective
        return func(*args, **(kwargs or {}))


@contextmanager
def _isolated() -> Iterator[None]:
    """Keep a trial from changing the script's random numbers, and from compiling anything."""
    with torch.random.fork_rng(devices=[]), torch.compiler.set_stance("force_eager"):
        yield


def _recipe(optimizer: torch.optim.Optimizer, kind: type) -> Recipe:
    recipe = Recipe.of(optimizer, kind, {})
    return recipe._replace(others={k: v for k, v in recipe.others.items() if k not in _OURS})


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


def _trials(groups: Groups) -> Iterable[tuple[dict[str, Any], dict[int, tuple[int, ...]]]]:
    """Return the options and numbered shapes to try, once for all equivalent groups."""
    trials = [(_trial_options(x), dict(enumerate(_trial_shapes(x["params"])))) for x in groups]
    return {repr(trial): trial for trial in trials}.values()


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
    recipe: Recipe,
    options: Mapping[str, Any],
    shapes: Mapping[int, tuple[int, ...]],
    may_count: bool,
) -> str | None:
    """Compare parameters that are trained together and alone, and describe any difference."""
    together, others = _train(recipe, options, shapes), []
    for number, shape in shapes.items():
        alone = _train(recipe, options, {number: shape})
        path = _path(together, number)
        if not _equal(path, _path(alone, number)):
            # A batch of parameters may be rounded differently than a single one. But then other
            # values and another order within the batch do not change a single bit.
            factors = {other: -3.0 for other in shapes if other != number}
            varied = _train(recipe, options, dict(reversed(list(shapes.items()))), factors)
            if not _equal(path, _path(varied, number)) or not _is_near(path, _path(alone, number)):
                return "the update of a parameter depends on the others, or is random"
        others.append(alone)
    if may_count:
        others = [_train(recipe, options, shapes, dict.fromkeys(shapes, -3.0))]
    for run in others:
        if not _equal(together.options, run.options) or not _equal(
            together.attributes, run.attributes
        ):
            return "it keeps statistics over all parameters, which no rank has"
    return None


def _path(run: _Run, number: int) -> dict[int, torch.Tensor]:
    """Return the values of one parameter, by step."""
    return {step: weights[number] for step, weights in enumerate(run.weights)}


def _is_near(one: Mapping[int, torch.Tensor], other: Mapping[int, torch.Tensor]) -> bool:
    """Return whether two paths of a parameter take the same steps, up to rounding."""
    if one.keys() != other.keys():
        return False
    first, second = (torch.stack([*path.values()]).diff(dim=0).flatten(1) for path in (one, other))
    return bool(((first - second).norm(dim=1) <= _ROUNDING * first.norm(dim=1)).all())


def _train(
    recipe: Recipe,
    options: Mapping[str, Any],
    shapes: Mapping[int, tuple[int, ...]],
    factors: Mapping[int, float] | None = None,
) -> _Run:
    """Train a copy of the optimizer on parameters whose values depend only on their numbers.

    Args:
        factors: Scales the weights and gradients of some parameters.
    """
    generators = {number: torch.Generator("cpu").manual_seed(number) for number in shapes}

    def draw(number: int) -> torch.Tensor:
        values = torch.randn(shapes[number], generator=generators[number], device="cpu")
        return values * (factors or {}).get(number, 1.0)

    parameters = {number: torch.nn.Parameter(draw(number)) for number in shapes}
    # A step must not change the lists and tensors of the real optimizer.
    defaults, others, options = copy.deepcopy((recipe.defaults, recipe.others, options))
    made = recipe._replace(defaults=defaults, others=others).make(
        [{**options, "params": list(parameters.values())}]
    )
    weights = [{number: p.detach().clone() for number, p in parameters.items()}]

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
