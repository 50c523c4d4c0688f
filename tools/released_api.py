"""Record the public API of a release, and find what the current code has lost of it.

To record a release, run this file in its checkout:

    python tools/released_api.py tests/golden/api_VERSION.json

The API is what docs/reference/api.md defines: the objects on the reference pages, their public
members and parameters, the commands and flags of ``hpc-dl`` and of the jobs, and the environment
variables.
"""

import enum
import importlib
import inspect
import json
import pkgutil
import re
import sys
from pathlib import Path

import click

import hpc_dl

REFERENCE = Path(__file__).resolve().parents[1] / "docs" / "reference" / "api"
KINDS = inspect.Parameter
SPECIAL = ("__call__", "__enter__", "__getitem__", "__iter__", "__len__")


def parameters(function):
    """Return a signature without annotations and default values, such as ``a / b= * c= **``."""
    try:
        signature = inspect.signature(function)
    except (TypeError, ValueError):
        return None
    words, previous = [], None
    for p in signature.parameters.values():
        if previous == KINDS.POSITIONAL_ONLY and p.kind != previous:
            words.append("/")
        if p.kind == KINDS.KEYWORD_ONLY and previous not in (p.kind, KINDS.VAR_POSITIONAL):
            words.append("*")
        named = p.name + ("" if p.default is p.empty else "=")
        words.append({KINDS.VAR_POSITIONAL: "*args", KINDS.VAR_KEYWORD: "**"}.get(p.kind, named))
        previous = p.kind
    return " ".join([*words, *["/"] * (previous == KINDS.POSITIONAL_ONLY)])


def _signature(text):
    """Turn the result of ``parameters`` into a signature that can bind calls."""
    words = text.split()
    kind = KINDS.POSITIONAL_ONLY if "/" in words else KINDS.POSITIONAL_OR_KEYWORD
    found = []
    for word in words:
        if word == "/":
            kind = KINDS.POSITIONAL_OR_KEYWORD
        elif word == "**":
            found.append(KINDS("_kwargs", KINDS.VAR_KEYWORD))
        elif word.startswith("*"):
            found += [KINDS("_args", KINDS.VAR_POSITIONAL)] * (word == "*args")
            kind = KINDS.KEYWORD_ONLY
        else:
            default = None if word.endswith("=") else KINDS.empty
            found.append(KINDS(word.rstrip("="), kind, default=default))
    return inspect.Signature(found)


def accepts(new, old):
    """Return whether every call of the parameters ``old`` means the same with ``new``."""
    before, after = _signature(old).parameters.values(), _signature(new)
    kinds = {p.kind for p in after.parameters.values()}
    if not {p.kind for p in before} & {KINDS.VAR_POSITIONAL, KINDS.VAR_KEYWORD} <= kinds:
        return False
    named = [p for p in before if p.kind not in (KINDS.VAR_POSITIONAL, KINDS.VAR_KEYWORD)]
    for passed in (named, [p for p in named if p.default is p.empty]):
        for positional in ({KINDS.POSITIONAL_ONLY}, set(type(KINDS.KEYWORD_ONLY))):
            by_position = [p for p in passed if p.kind in positional - {KINDS.KEYWORD_ONLY}]
            keywords = {p.name: p for p in passed if p not in by_position}
            try:
                bound = after.bind(*by_position, **keywords).arguments
            except TypeError:
                return False
            for name, p in bound.items():
                if isinstance(p, KINDS) and p.kind != p.POSITIONAL_ONLY and name != p.name:
                    return False
    return True


def _is_ours(thing):
    return str(getattr(thing, "__module__", "")).startswith("hpc_dl")


def _members(cls):
    """Return the public members that our classes define, with their parameters if callable."""
    found = {}
    for base in filter(_is_ours, reversed(cls.__mro__)):
        for name in [*inspect.get_annotations(base), *vars(base)]:
            # The cases of the conformance suites are for pytest to find, not for programs to call.
            if not name.startswith(("_", "test_")) or name in SPECIAL:
                member = getattr(cls, name, None)
                found[name] = parameters(member) if inspect.isroutine(member) else None
    return found


def describe(thing):
    """Return the parameters of a function, those and the members of a class, or else None."""
    if not _is_ours(thing):
        return None
    if inspect.isclass(thing):
        is_protocol = vars(thing).get("_is_protocol", False)
        return {"": None if is_protocol else parameters(thing), **_members(thing)}
    return parameters(thing) if inspect.isroutine(thing) else None


def _flags(command, path):
    """Yield each command with its arguments in order, and its flags with their choices."""
    words = []
    for p in command.params:
        if isinstance(p, click.Argument):
            words.append(f"<{p.name}>")
        else:
            words += [*p.opts, *p.secondary_opts]
            words += [f"{p.opts[-1]}={choice}" for choice in getattr(p.type, "choices", ())]
    yield path, " ".join(words)
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from _flags(command.get_command(context, name), f"{path} {name}")


def commands():
    """Return the flags of each command of ``hpc-dl``, and of each job."""
    found = dict(_flags(importlib.import_module("hpc_dl.cli").main, "hpc-dl"))
    modules = pkgutil.iter_modules(importlib.import_module("hpc_dl.jobs").__path__)
    for job in (module.name for module in modules if not module.ispkg):
        names = vars(importlib.import_module(f"hpc_dl.jobs.{job}")).values()
        found.update(_flags(next(c for c in names if isinstance(c, click.Command)), job))
    return found


def variables():
    """Return the environment variables of ours and of Horovod's that the sources name."""
    folders = [Path(hpc_dl.__file__).parent]
    folders += [Path(importlib.import_module(f"hpc_dl.{n}").__path__[0]) for n in ("jobs", "slurm")]
    files = [f for folder in folders for end in ("py", "j2") for f in folder.rglob(f"*.{end}")]
    pattern = re.compile(r"\b(?:HPC_DL|HOROVOD)_[A-Z0-9_]*[A-Z0-9]\b")
    return sorted({name for file in files for name in pattern.findall(file.read_text())})


def documented():
    """Yield ``module:name`` and the object for everything that the reference pages describe."""
    text = "\n".join(page.read_text() for page in sorted(REFERENCE.glob("*.md")))
    for path in re.findall(r"^::: (\S+)", text, re.MULTILINE):
        found = pkgutil.resolve_name(path)
        if inspect.ismodule(found):
            own = [name for name, value in vars(found).items() if _is_defined_in(found, value)]
            for name in sorted(getattr(found, "__all__", own)):
                yield f"{path}:{name}", getattr(found, name)
        else:
            yield ":".join(path.rsplit(".", 1)), found


def _is_defined_in(module, thing):
    return getattr(thing, "__module__", "") == module.__name__ and thing.__name__[0] != "_"


def record():
    """Return the API of the installed package; a repeated class refers to its first mention."""
    names, first = {}, {}
    for key, thing in documented():
        if ":_" in key:  # a private class, of which the reference shows some methods
            continue
        names[key] = describe(thing)
        if isinstance(names[key], dict) and first.setdefault(thing, key) != key:
            names[key] = first[thing]
    pages = (
        REFERENCE.parent / "environment.md",
        REFERENCE.parents[1] / "contributing/launching.md",
    )
    public = "".join(page.read_text().partition("## Internal")[0] for page in pages)
    named = " ".join(name for name in variables() if re.search(rf"\b{name}\b", public))
    return {"names": names, "commands": commands(), "variables": {"": named}}


def lost_names(released):
    """Yield a line for each recorded name, member or signature that a program can no longer use."""
    for key, old in released.items():
        old = released.get(old, old) if isinstance(old, str) else old
        path, _, name = key.partition(":")
        try:
            thing = getattr(importlib.import_module(path), name)
        except (ImportError, AttributeError):
            yield f"{key} is gone"
            continue
        new = describe(thing)
        if not isinstance(old, dict):
            old = {"": old}
        if not isinstance(new, dict):
            new = {"": new}
        for member, before in old.items():
            if not member and isinstance(thing, enum.EnumType):
                continue  # Its signature is Python's own, and differs between versions.
            label = f"{key}.{member}".rstrip(".")
            if member not in new:
                if not hasattr(thing, member):
                    yield f"{label} is gone"
            elif before is not None and (new[member] is None or not accepts(new[member], before)):
                yield f"{label}({before}) is now ({new[member]})"


def lost_flags(released):
    """Yield a line for each recorded command, argument, flag or choice that is gone."""
    now = commands()
    for command, text in released.items():
        if command not in now:
            yield f"{command} is gone"
            continue
        old, new = text.split(), now[command].split()
        arguments = [sum(word.startswith("<") for word in words) for words in (old, new)]
        if arguments[1] < arguments[0]:
            yield f"{command} takes fewer arguments"
        for word in old:
            flag, has_choice, _ = word.partition("=")
            takes_any = has_choice and not any(other.startswith(f"{flag}=") for other in new)
            if word not in new and not word.startswith("<") and not takes_any:
                yield f"{command} {word} is gone"


def write(api, file):
    """Write JSON with one line per name, so that it can be searched and compared."""
    sections = [
        f'"{section}": {{\n'
        + ",\n".join(f"{json.dumps(key)}: {json.dumps(value)}" for key, value in entries.items())
        + "\n}"
        for section, entries in api.items()
    ]
    Path(file).write_text("{\n" + ",\n".join(sections) + "\n}\n")


if __name__ == "__main__":
    write(record(), sys.argv[1])
