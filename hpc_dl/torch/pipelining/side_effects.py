"""Roll back the side effects of tracing, and hide fake tensors from the user's forward hooks.

A dry run executes user code on tensors that are not the real ones. `ObjectSnapshot` rolls back what
that code stores in memory, and `ForwardHooks` keeps hooks that only observe the model out of it.
"""

import functools
import logging
import random
import sys
import sysconfig
import weakref
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from types import CellType, FunctionType, MethodType, SimpleNamespace
from typing import Any, NamedTuple

import numpy as np
import torch
from torch._subclasses.fake_tensor import FakeTensor
from torch.nn.modules import module as torch_modules
from torch.utils._pytree import tree_leaves, tree_map

from hpc_dl.checkpoint.parts.generators import SavableGenerator, savable_generator
from hpc_dl.torch.pipelining.outputs import Unavailable, all_tensors, map_leaves
from hpc_dl.torch.pipelining.tracing import forked_rng, stand_in, with_stand_ins

log = logging.getLogger("hpc_dl")
_CONTAINERS = (list, deque, set, dict, OrderedDict, defaultdict, Counter)
_LIBRARY_PATHS = tuple(sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib"))
_GENERATORS = (torch.Generator, np.random.Generator, np.random.RandomState, random.Random)
_CONCURRENCY = ("threading", "_thread", "queue", "multiprocessing", "concurrent")
#: A snapshot follows this many references, searches containers of up to this many items, and
#: copies tensors of up to this many elements.
_DEPTH, _SEARCHED_ITEMS, _COPIED_ELEMENTS = 8, 1000, 2**16
#: Forward hooks, each with its dict and its key.
Hooks = list[tuple[dict[int, Any], int, Any]]
_NOT_KEPT = Unavailable(
    "a forward hook stores it, but its layer is in another stage. Return it from the layer if the "
    "loss needs it; for logging, detach it in the hook"
)


class _Variable(NamedTuple):
    """A global or closure variable, which is read and assigned like a dict with one key."""

    owner: dict[str, Any] | CellType
    name: str

    def read(self) -> dict[str, Any]:
        try:
            is_cell = isinstance(self.owner, CellType)
            owner: Any = self.owner
            return {self.name: owner.cell_contents if is_cell else owner[self.name]}
        except (KeyError, ValueError):  # It is not assigned.
            return {}

    def assign(self, value: Any) -> None:
        if isinstance(self.owner, CellType):
            self.owner.cell_contents = value
        else:
            self.owner[self.name] = value


class _Saved(NamedTuple):
    """A container, an object's ``__dict__`` or a variable, with a shallow copy of its contents."""

    holder: Any
    contents: Any
    find: Callable[[], Any]
    """A function that looks the holder up again, since the script may have replaced it."""

    def added(self) -> list[tuple[Any, Any]]:
        """Return the new or replaced items as (key, value); the key is None in sequences."""
        now = _contents(self.holder)
        if isinstance(now, dict):
            old = self.contents
            return [(key, x) for key, x in now.items() if key not in old or old[key] is not x]
        ids = set(map(id, self.contents))
        return [(None, x) for x in now if id(x) not in ids]

    def restore(self) -> None:
        holder = self.holder
        contents = self.contents
        if len(_contents(holder)) == len(contents) and not self.added():
            return
        if isinstance(holder, _Variable):
            if contents:
                holder.assign(contents[holder.name])
            elif isinstance(holder.owner, dict):
                del holder.owner[holder.name]
        elif isinstance(holder, dict):
            for key in holder.keys() - contents.keys():
                del holder[key]
            for key, x in contents.items():  # ``Counter.update`` would add.
                holder[key] = x
        else:
            holder.clear()
            if isinstance(holder, set):
                holder.update(contents)
            else:
                holder.extend(contents)


def _contents(holder: Any) -> Any:
    if isinstance(holder, _Variable):
        return holder.read()
    return dict(holder) if isinstance(holder, dict) else list(holder)


class ObjectSnapshot:
    """A restorable snapshot of the mutable state reachable from user functions and objects.

    It covers attributes, containers, closures, the globals that a function names, random number
    generators and tensors. It leaves out library objects other than modules, and objects that use
    threads.

    Args:
        roots: functions, modules or other objects.
        children: whether a module leads to its submodules.
        values: whether to copy small tensors and arrays, which may be modified in place.
        large_bytes: the host memory for copies of larger tensors.
    """

    def __init__(
        self,
        roots: Iterable[Any],
        children: bool = False,
        values: bool = True,
        large_bytes: int = 0,
    ):
        self.saved: dict[Any, _Saved] = {}
        self._children = children
        self._values = values
        self._free = large_bytes
        self._arrays: list[tuple[Any, Any, int]] = []
        self._uncopied: list[tuple[torch.Tensor, int]] = []
        self._generators: list[tuple[SavableGenerator, Any]] = []
        self._seen: dict[int, Any] = {}
        # Breadth first, so that the depth limit applies to the shortest path.
        level: list[tuple[Any, Callable[[], Any]]] = [(x, partial(_same, x)) for x in roots]
        for _ in range(_DEPTH):
            level = [found for value, find in level for found in self._visit(value, find)]

    def _visit(self, value: Any, find: Callable[[], Any]) -> Iterator[tuple[Any, Any]]:
        """Save an object, and yield the objects that it refers to, each with its lookup."""
        if id(value) in self._seen or isinstance(value, int | float | str | type):
            return
        self._seen[id(value)] = value
        if isinstance(value, torch.Tensor | np.ndarray):
            self._copy(value)
        elif type(value) in _GENERATORS and (generator := savable_generator(value)) is not None:
            self._generators.append((generator, generator.read()))
        elif isinstance(value, MethodType | partial):
            for x in _bound_to(value):
                yield x, partial(_same, x)
        elif isinstance(value, FunctionType):
            yield from self._visit_function(value)
        elif type(value) in (tuple, *_CONTAINERS):
            if not isinstance(value, tuple):
                self.saved[id(value)] = _Saved(value, _contents(value), find)
            if len(value) <= _SEARCHED_ITEMS and not isinstance(value, set):
                for key, x in value.items() if isinstance(value, dict) else enumerate(value):
                    yield x, partial(_item, find, key)
        elif _is_searched(value):
            yield from self._visit_object(value, lambda: vars(find()))

    def _visit_function(self, function: FunctionType) -> Iterator[tuple[Any, Any]]:
        if not _is_user_code(function.__globals__.get("__name__")):
            wrapped = getattr(function, "__wrapped__", None)  # by torch.compile, for example
            yield wrapped, partial(_same, wrapped)
            return
        variables = [_Variable(cell, "") for cell in function.__closure__ or ()]
        variables += [_Variable(function.__globals__, name) for name in _names(function.__code__)]
        for variable in variables:
            contents, key = variable.read(), (id(variable.owner), variable.name)
            self.saved[key] = _Saved(variable, contents, partial(_same, variable))
            yield contents.get(variable.name), partial(_item, variable.read, variable.name)
        for x in (*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()):
            yield x, partial(_same, x)

    def _visit_object(self, value: Any, find: Callable[[], Any]) -> Iterator[tuple[Any, Any]]:
        attributes, is_module = vars(value), isinstance(value, torch.nn.Module)
        self.saved[id(attributes)] = _Saved(attributes, dict(attributes), find)
        for name, x in list(attributes.items()):
            if is_module and name.startswith("_") and "_hooks" in name and isinstance(x, dict):
                # A hook may remove itself.
                self.saved[id(x)] = _Saved(x, dict(x), partial(_item, find, name))
            elif not is_module or (
                name != "_parameters" and (name != "_modules" or self._children)
            ):
                yield x, partial(_item, find, name)
        for kind in type(value).__mro__:
            for x in vars(kind).values() if _is_user_code(kind.__module__) else ():
                yield x, partial(_same, x)

    def _copy(self, x: Any) -> None:
        if not self._values:
            return
        if type(x) is np.ndarray and x.size <= _COPIED_ELEMENTS and x.dtype.kind in "biufc":
            self._arrays.append((x, x.copy(), 0))
        elif type(x) is torch.Tensor and _is_writable(x):
            if x.numel() <= _COPIED_ELEMENTS:
                self._arrays.append((x, x.detach().clone(), x._version))
            elif x.nbytes <= self._free:
                self._free -= x.nbytes
                self._arrays.append((x, x.detach().to("cpu", copy=True), x._version))
            else:
                self._uncopied.append((x, x._version))

    @property
    def objects(self) -> list[Any]:
        """The objects that have been reached."""
        return list(self._seen.values())

    @property
    def has_drawn(self) -> bool:
        """Whether one of the random number generators has advanced."""
        return not all(
            all(map(np.array_equal, tree_leaves(generator.read()), tree_leaves(state)))
            for generator, state in self._generators
        )

    @property
    def is_damaged(self) -> bool:
        """Whether a tensor that was too large to copy has been modified in place."""
        return any(x._version != version for x, version in self._uncopied)

    def restore(self, compare: bool = True) -> None:
        """Undo all changes since the snapshot was taken.

        Args:
            compare: also read the large tensors, to find writes through ``.data``.
        """
        for saved in self.saved.values():
            saved.restore()
        for generator, state in self._generators:
            generator.write(state)
        for x, values, version in self._arrays:
            if isinstance(x, np.ndarray):
                if x.tobytes() != values.tobytes():
                    x[...] = values
            elif x.shape == values.shape:
                is_read = compare or x.numel() <= _COPIED_ELEMENTS
                if x._version != version or (is_read and not values.equal(x.to(values.device))):
                    x.data.copy_(values)


def _is_writable(x: torch.Tensor) -> bool:
    is_dense = x.layout is torch.strided and not (x.is_meta or x.is_nested or x.is_inference())
    return is_dense and 0 not in x.stride()


def _same(x: Any) -> Any:
    return x


def _item(find: Callable[[], Any], key: Any) -> Any:
    return find()[key]


def _bound_to(function: Any) -> list[Any]:
    if isinstance(function, MethodType):
        return [function.__self__, function.__func__]
    return [function.func, *function.args, *function.keywords.values()]


def _names(code: Any) -> set[str]:
    """Return the names that a function, or one defined inside it, may look up as globals."""
    inner = (_names(x) for x in code.co_consts if hasattr(x, "co_names"))
    return set(code.co_names).union(*inner)


@functools.cache
def _is_user_code(module: str | None) -> bool:
    if module is None or module.partition(".")[0] in ("torch", "hpc_dl", *sys.stdlib_module_names):
        return False
    return not (getattr(sys.modules.get(module), "__file__", None) or "").startswith(_LIBRARY_PATHS)


def _is_searched(value: Any) -> bool:
    """Return whether an object's attributes can be rolled back safely."""
    if isinstance(value, torch.nn.Module | SimpleNamespace):
        return True
    if not _is_user_code(type(value).__module__) or isinstance(value, torch.optim.Optimizer):
        return False
    if not hasattr(value, "__dict__"):
        return False
    packages = {type(x).__module__.partition(".")[0] for x in vars(value).values()}
    return packages.isdisjoint(_CONCURRENCY)


def _holds_tensors(value: Any) -> bool:
    return bool(all_tensors(value)) or any(x is _NOT_KEPT for x in tree_leaves(value))


@contextmanager
def restoring(
    model: torch.nn.Module, hooks: Iterable[Any]
) -> Iterator[list[tuple[torch.nn.Module, str, torch.Tensor]]]:
    """On exit, undo the list appends and tensor stores of a model and its hooks.

    Other changes are kept, such as the flag of a library that has registered its hooks.

    Yields:
        A list that afterwards holds the tensor attributes of modules that were undone.
    """
    modules = {id(vars(module)): module for module in model.modules()}
    snapshot = ObjectSnapshot([*modules.values(), *hooks], values=False)
    undone: list[tuple[torch.nn.Module, str, torch.Tensor]] = []
    try:
        yield undone
    finally:
        for key, saved in snapshot.saved.items():
            module, added = modules.get(key), saved.added()
            if module is not None:
                undone += [(module, name, x) for name, x in added if isinstance(x, torch.Tensor)]
                # A cache's buffer and the attributes that describe it must stay consistent.
                inner = (snapshot.saved.get(id(x)) for x in saved.contents.values())
                added += [item for x in inner if x is not None for item in x.added()]
                if any(_holds_tensors(x) for _, x in added):
                    for x in (saved.holder, *saved.contents.values()):
                        if type(x) in (list, dict) and id(x) in snapshot.saved:
                            snapshot.saved[id(x)].restore()
            elif isinstance(saved.contents, list) or any(_holds_tensors(x) for _, x in added):
                saved.restore()


class _Stored(NamedTuple):
    """An item that a hook stores, with placeholders for its tensors."""

    find: Callable[[], Any]
    key: Any
    value: Any

    def repeat(self) -> None:
        """Store the item again, so that a loss that needs it is refused and not incomplete."""
        holder, value = self.find(), tree_map(_same, self.value)
        if isinstance(holder, _Variable):
            holder.assign(value)
        elif isinstance(holder, dict):
            holder[self.key] = value
        elif isinstance(holder, set):
            holder.add(value)
        else:
            holder.append(value)

    @contextmanager
    def lent(self) -> Iterator[None]:
        """Add the item to its list or dict in this context, without replacing anything."""
        holder = self.find()
        if isinstance(holder, list):
            holder.append(self.value)
        elif isinstance(holder, dict):
            holder.setdefault(self.key, self.value)
        try:
            yield
        finally:
            if isinstance(holder, list):
                holder[:] = [x for x in holder if x is not self.value]
            elif isinstance(holder, dict) and holder.get(self.key) is self.value:
                del holder[self.key]


def _metadata(tree: Any) -> str:
    return repr(tree_map(lambda x: (x.shape, x.dtype) if torch.is_tensor(x) else type(x), tree))


@contextmanager
def wrapping_hooks(found: Hooks, wrapper: Callable[..., Any]) -> Iterator[None]:
    """Temporarily route the calls of some hooks to ``wrapper(key, hook, *args)``."""
    for hooks, key, hook in found:
        hooks[key] = partial(wrapper, key, hook)
    try:
        yield
    finally:
        for hooks, key, hook in found:
            if key in hooks:  # A hook may have removed itself.
                hooks[key] = hook


class ForwardHooks:
    """A guard that skips observing forward hooks wherever they would see fake tensors.

    A hook that is registered after the split is an observer. An earlier one may be part of the
    model, so it is called once on random tensors, and its side effects are rolled back. It is part
    of the model, and is traced like ``forward``, if it returns a value, modifies its arguments, or
    stores a tensor where the model can read it. In a step, it is still skipped where it would only
    replace fake tensors by others of the same shapes.
    """

    def __init__(self, model: torch.nn.Module):
        self._model = model
        self._early = {key for hooks in self._dicts() for key in hooks}
        self._stored: dict[Any, list[_Stored] | None] = {}
        """The differentiable items that each early hook stores; None if it is part of the model."""
        self._keep_shapes: set[tuple[int, int, bool]] = set()
        """The hooks that only replace values, by the ids of hook and module, and by mode."""
        self._model_state: set[Any] | None = None
        self._probed_late: set[Any] = set()
        self._missing: list[_Stored] = []
        """The items that skipped late hooks would have stored, until a loss is tried with them."""
        self._is_muted = False

    def _dicts(self) -> Iterator[dict[int, Any]]:
        yield torch_modules._global_forward_pre_hooks
        yield torch_modules._global_forward_hooks
        for module in self._model.modules():
            yield module._forward_pre_hooks
            yield module._forward_hooks

    def of_user(self) -> Hooks:
        """Return the hooks that may be observers, each with its dict and its key."""
        found = []
        for hooks in self._dicts():
            for key, hook in hooks.items():
                package = (getattr(hook, "__module__", None) or "").partition(".")[0]
                # Transformers registers hooks on first use, and collects its outputs with them.
                if package != "transformers" and (package != "torch" or key not in self._early):
                    found.append((hooks, key, hook))
        return found

    def only_observe(self) -> bool:
        """Return whether the traced hooks neither alter the model nor collect terms of a loss."""
        return all(stored == [] for stored in self._stored.values())

    @contextmanager
    def guarded(self, real: Mapping[int, torch.Tensor] | None) -> Iterator[None]:
        """Skip observing hooks in this context if their arguments are fake.

        Args:
            real: the tensors that replace some fake ones, by id. None while the model is traced,
                when observers are skipped everywhere.
        """
        suspended = self.of_user()
        if real is None and any(key in self._early for _, key, _ in suspended):
            self._model_state = set(ObjectSnapshot(self._model.modules(), values=False).saved)
        with wrapping_hooks(suspended, partial(self._call, real)):
            yield

    @contextmanager
    def muted(self) -> Iterator[None]:
        """Skip all observers in this context."""
        self._is_muted = True
        try:
            yield
        finally:
            self._is_muted = False

    def _call(
        self, real: Mapping[int, torch.Tensor] | None, key: int, hook: Any, module: Any, *args: Any
    ) -> Any:
        stored: list[_Stored] | None = []
        if key in self._early:
            use = key, id(module), module.training
            if real is None and use not in self._stored:
                self._stored[use] = self._probe(hook, module, args)
            stored = self._stored.get(use, stored)
        if stored is not None and self._is_muted:
            return None
        fakes = {id(x) for x in all_tensors(args) if isinstance(x, FakeTensor)}
        if real is not None and not fakes - real.keys():
            return hook(
                module, *(map_leaves(lambda x: real.get(id(x), x), args) if fakes else args)
            )
        if stored is None:
            is_simple = (id(hook), id(module), module.training) in self._keep_shapes
            if (
                real is not None
                and is_simple
                and all(id(x) in fakes for x in tree_leaves(args[-1]))
            ):
                return tree_map(torch.clone, args[-1])
            return hook(module, *args)
        if real is not None and torch.is_grad_enabled():
            self.warn_of_collecting(key, hook, module, args)
        for item in stored:
            with suppress(LookupError):  # The script has removed the container.
                item.repeat()
        return None

    def warn_of_collecting(self, key: int, hook: Any, module: torch.nn.Module, args: Any) -> None:
        """Warn if a late hook, which is being skipped, may collect a term of the loss."""
        kind = getattr(hook, "__code__", type(hook))  # A script may register it in every step.
        if key in self._early or kind in self._probed_late:
            return
        self._probed_late.add(kind)

        def differentiable(x: Any) -> Any:  # The results of skipped layers are detached.
            is_float = isinstance(x, FakeTensor) and x.is_floating_point()
            return x.detach().requires_grad_() if is_float else x

        with forked_rng(all_tensors(args)[-1].device):
            if stored := self._probe(hook, module, map_leaves(differentiable, args)):
                self._missing += stored
                log.warning(
                    "pipeline: a forward hook stores a tensor that requires grad, but does not run "
                    "for the layers of earlier stages, so a loss that uses it lacks their terms. "
                    "Return such terms from the layers; for logging, detach the tensor"
                )

    @contextmanager
    def showing_missing(self) -> Iterator[None]:
        """Show the loss placeholders for what late hooks store in other stages, to refuse its use.

        They are removed afterwards, because a script that only logs such items is correct.
        """
        missing, self._missing = self._missing, []
        with ExitStack() as stack:
            for item in missing:
                with suppress(LookupError):  # The script has removed the container.
                    stack.enter_context(item.lent())
            yield

    def _probe(self, hook: Any, module: torch.nn.Module, args: Any) -> list[_Stored] | None:
        """Return the differentiable items that a hook stores; None if it is part of the model."""
        leaves: list[weakref.ref[torch.Tensor]] = []

        def tracked(leaf: torch.Tensor) -> torch.Tensor:
            if leaf.requires_grad:
                leaves.append(weakref.ref(leaf))
            return leaf

        def argument(x: Any) -> Any:
            if not isinstance(x, torch.Tensor):
                return x
            made = stand_in(x, 0.0).detach() if isinstance(x, FakeTensor) else x.detach().clone()
            if made.is_floating_point() and isinstance(x, FakeTensor):
                made.uniform_()
            return tracked(made.requires_grad_(x.requires_grad)).clone()

        def weight(x: torch.Tensor) -> torch.Tensor:  # without memory: it may be the full model
            return torch.ones((), dtype=x.dtype, device=x.device).expand(x.shape)

        # Without the torch function modes, which would trace the probe.
        with torch._C.DisableTorchFunction(), with_stand_ins(module, weight):
            snapshot = ObjectSnapshot([hook, module])
            try:
                stored = self._observe(hook, module, map_leaves(argument, args), snapshot)
            except Exception:
                stored = None
            snapshot.restore()
        # A graph that is still alive was stored in a place that the snapshot does not cover.
        return None if any(leaf() is not None for leaf in leaves) else stored

    def _observe(
        self, hook: Any, module: torch.nn.Module, args: Any, snapshot: ObjectSnapshot
    ) -> list[_Stored] | None:
        versions = [x._version for x in all_tensors(args)]
        result = hook(module, *args)
        if result is not None or versions != [x._version for x in all_tensors(args)]:
            added = [value for saved in snapshot.saved.values() for _, value in saved.added()]
            is_bare = len(args) == 1 and isinstance(result, torch.Tensor)  # from a pre-hook
            is_same = _metadata((result,) if is_bare else result) == _metadata(args[-1])
            if is_same and not all_tensors(added):
                self._keep_shapes.add((id(hook), id(module), module.training))
            return None
        stored = []
        for place, saved in snapshot.saved.items():
            for key, value in saved.added():
                tensors = all_tensors(value)
                if tensors and place in (self._model_state or ()):
                    return None
                if any(x.requires_grad for x in tensors):
                    value = map_leaves(lambda x: _NOT_KEPT if torch.is_tensor(x) else x, value)
                    stored.append(_Stored(saved.find, key, value))
        return stored
