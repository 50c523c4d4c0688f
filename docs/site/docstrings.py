"""Griffe extension that adapts the package's docstrings and exports to the API reference."""

import ast
import re
import textwrap
from typing import Any

import griffe

#: A doctest: from the first prompt to the next blank line.
_DOCTEST = re.compile(r"^>>> .*(?:\n.+)*", re.MULTILINE)
#: A literal block: the indented lines after a double colon.
_LITERAL = re.compile(r"::\n\n((?: {4}.*\n*)+)")
#: Exports that a module's ``__getattr__`` imports on first use, and where they are defined.
_LAZY = {
    "hpc_dl.run": "hpc_dl.launch.function.run",
    "hpc_dl.tensorflow.SyncBatchNormalization": "hpc_dl.keras.SyncBatchNormalization",
    "hpc_dl.tensorflow.elastic.TensorFlowKerasState": "hpc_dl.keras.elastic.TensorFlowKerasState",
}


class Reference(griffe.Extension):
    """Show each object as users see it at run time, where static analysis would not."""

    def on_instance(self, *, obj: griffe.Object, **_: Any) -> None:
        if obj.docstring is not None:
            text = _DOCTEST.sub(r"```pycon\n\g<0>\n```", obj.docstring.value)
            obj.docstring.value = _LITERAL.sub(_fence, text).replace("::\n", ":\n")

    def on_module_members(self, *, node: Any, mod: griffe.Module, **_: Any) -> None:
        for path, target in _LAZY.items():
            module, _dot, name = path.rpartition(".")
            if module == mod.path:
                mod.set_member(name, griffe.Alias(name, target))
        # Griffe skips assignments such as `Average, Sum = Op.AVERAGE, Op.SUM`.
        for statement in node.body:
            match statement:
                case ast.Assign([ast.Tuple(names)], ast.Tuple(values)):
                    for name, value in zip(names, values, strict=True):
                        constant = griffe.Attribute(name.id, value=ast.unparse(value))
                        mod.set_member(constant.name, constant)

    def on_class(self, *, cls: griffe.Class, **_: Any) -> None:
        _expand_forwarded_arguments(cls)
        for name, member in cls.members.items():
            if name.startswith(("on_train_", "on_epoch_")):  # Hooks that only a framework calls.
                member.public = False
        # A NamedTuple has no __init__ in the source, so its arguments are shown as attributes.
        bases = {str(base) for base in cls.bases}
        if cls.docstring is not None and "NamedTuple" in bases:
            cls.docstring.value = cls.docstring.value.replace("\nArgs:\n", "\nAttributes:\n")
        elif bases & {"NamedTuple", "Protocol", "Enum", "StrEnum", "enum.Enum", "enum.StrEnum"}:
            for member in cls.members.values():
                _show(member)

    def on_module(self, *, mod: griffe.Module, **_: Any) -> None:
        for name in map(str, mod.exports or ()):
            member = mod.members.get(name)
            if isinstance(member, griffe.Module) and name in member.members:
                # `from .allreduce import allreduce`: Griffe keeps the submodule under that name.
                mod.members[f"{name}()"] = griffe.Alias(name, member[name], parent=mod)
            elif isinstance(member, griffe.Attribute) and _is_partial(member.value):
                target, *keywords = member.value.arguments
                bound = {keyword.name for keyword in keywords}
                mod.set_member(name, _without(mod[str(target)], name, bound))
            elif member is not None:
                _show(member)


def _fence(literal: re.Match[str]) -> str:
    """Return a literal block as a fenced one, which is highlighted if it is Python."""
    code = textwrap.dedent(literal[1]).strip("\n")
    language = "python"
    try:
        ast.parse(code)
    except SyntaxError:
        language = "text"
    return f":\n\n```{language}\n{code}\n```\n\n"


def _expand_forwarded_arguments(cls: griffe.Class) -> None:
    """Replace ``*args`` in a constructor by the arguments of the base class that receives them."""
    own = cls.members.get("__init__")
    if own is None or "args" not in own.parameters:
        return
    for base in cls.resolved_bases[:1]:
        inherited = [p for p in base.parameters if p.kind is not griffe.ParameterKind.var_keyword]
        added = [p for p in own.parameters if p.name not in ("self", "args")]
        own.parameters = griffe.Parameters(*inherited, *added)


def _show(member: Any) -> None:
    """List an object even if it has no docstring, as for constants and protocol members."""
    target = member.final_target if member.is_alias else member
    if target.docstring is None:
        target.docstring = griffe.Docstring("", parent=target)


def _is_partial(value: Any) -> bool:
    return isinstance(value, griffe.ExprCall) and value.canonical_path == "functools.partial"


def _without(function: Any, name: str, bound: set[str]) -> griffe.Function:
    """Return a renamed copy of a function without the arguments that ``partial`` has bound."""
    text = re.sub(rf"\n    ({'|'.join(bound)}):.*(\n {{8}}.*)*", "", function.docstring.value)
    return griffe.Function(
        name,
        parameters=griffe.Parameters(*(p for p in function.parameters if p.name not in bound)),
        returns=function.returns,
        docstring=griffe.Docstring(text, parser="google"),
    )
