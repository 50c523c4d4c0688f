"""The markers with which a test declares its suite, its ranks and the components that it needs.

The markers of a file are read from its syntax tree, because importing it may already need the
ranks, another interpreter or a package that is not installed.
"""

import ast
import itertools
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import pytest

from harness import components

#: In the order in which they are added by `make test`, `make test-system` and `make test-all`.
SUITES = ("core", "system", "slow")
DEVICES = ("cpu", "sim", "mock", "gpu")
BACKENDS = ("tensorflow", "torch", "jax")

Names = str | tuple[str, ...]


class Configuration(NamedTuple):
    """The processes in which a test runs. Without ranks, that is one ordinary process."""

    ranks: int = 0
    comm: str = ""
    backend: str = ""
    device: str = "cpu"

    def __str__(self) -> str:
        parts = (
            f"{self.ranks} rank{'s' if self.ranks > 1 else ''}" if self.ranks else "",
            "" if self.comm == "auto" else self.comm,
            f"{self.backend} backend" if self.backend else "",
            "" if self.device == "cpu" else self.device,
        )
        return ", ".join(filter(None, parts))

    @property
    def needs(self) -> list[str]:
        """The components without which these processes cannot start."""
        horovod = {"mock": "mock_horovod", "gpu": "gpu_horovod"}.get(self.device, "horovod")
        mock = "mock_gpus"
        if self.backend == "tensorflow" and self.device in ("mock", "gpu"):
            horovod = f"{self.device}_tensorflow_horovod"
            mock = "mock_tensorflow"
        names = (
            "mpirun" if self.comm.startswith(("mpi", "horovod")) else "",
            # Before the device, because the first environment that is named runs the session.
            horovod if self.comm == "horovod" else "",
            self.backend,
            {"sim": "simulator", "mock": mock, "gpu": "gpu"}.get(self.device, ""),
            "tensorflow_gpu" if (self.device, self.backend) == ("gpu", "tensorflow") else "",
        )
        return list(filter(None, names))


#: A configuration, with the first suite that uses it.
Declared = tuple[Configuration, str]


def latest(*suites: str) -> str:
    """Return the suite that runs least often."""
    return max(suites, key=SUITES.index)


def _ranks(
    *sizes: int, comm: Names = "", backend: Names = "", device: Names = "cpu", suite: str = "core"
) -> list[Declared]:
    """Expand the arguments of the marker ``ranks`` into all of their combinations."""
    comms, backends, devices = ((x,) if isinstance(x, str) else x for x in (comm, backend, device))
    if not sizes or not all(isinstance(size, int) and size > 0 for size in sizes):
        raise ValueError("ranks() takes one or more world sizes, such as ranks(2, 3)")
    for given, known in ((filter(None, backends), BACKENDS), (devices, DEVICES), ([suite], SUITES)):
        if unknown := set(given) - set(known):
            raise ValueError(f"ranks(): {unknown.pop()!r} is not one of {', '.join(known)}")
    # On an accelerator, the package chooses the communicator, as it does for a user.
    return [
        (Configuration(size, name or ("mpi" if kind == "cpu" else "auto"), keras, kind), suite)
        for size, name, keras, kind in itertools.product(sizes, comms, backends, devices)
    ]


def _configurations(marks: Iterable[pytest.Mark]) -> list[Declared]:
    marks = list(marks)
    found = [
        each for mark in marks if mark.name == "ranks" for each in _ranks(*mark.args, **mark.kwargs)
    ]
    if not found:
        found.append((Configuration(), "core"))
        if any(mark.name == "accelerator" for mark in marks):
            found += [(Configuration(device=device), "slow") for device in ("mock", "gpu")]
    return found


def _suites(marks: Iterable[pytest.Mark]) -> set[str]:
    return {mark.name for mark in marks if mark.name in SUITES}


def suite_of(item: pytest.Item) -> str:
    """Return the suite that a test names, or else its class, or else its file."""
    for node in reversed(item.listchain()):
        if named := _suites(node.own_markers):
            return latest(*named)
    return "core"


def configurations_of(item: pytest.Item) -> list[Declared]:
    """Return the configurations of a test: its own, and those of its class and file."""
    found = _configurations(item.iter_markers())
    on_cpu = [(each, suite) for each, suite in found if each.device == "cpu"]
    if not on_cpu or {"device", "on_accelerator"} & set(getattr(item, "fixturenames", ())):
        return found
    # Only TensorFlow uses an accelerator without being asked.
    return [each for each in found if each in on_cpu or each[0].backend == "tensorflow"]


@dataclass(frozen=True)
class FileMarks:
    """The markers of a test file, as far as they can be known without importing it."""

    suite: str
    needs: tuple[str, ...]
    #: For each configuration, the suites that its tests may name.
    configurations: dict[Declared, set[str]]


def marks_in(*trees: ast.AST) -> list[pytest.Mark]:
    """Return the markers of this plugin that are written as ``pytest.mark.NAME`` in the trees."""
    marks = []
    for node in itertools.chain.from_iterable(map(ast.walk, trees)):
        match node:
            case ast.Call(ast.Attribute(ast.Attribute(attr="mark"), "ranks" | "promise" as name)):
                marks.append(_evaluate(name, node))
            case ast.Attribute(ast.Attribute(attr="mark"), name):
                if name in (*SUITES, "accelerator"):
                    marks.append(getattr(pytest.mark, name).mark)
    return marks


def _evaluate(name: str, call: ast.Call) -> pytest.Mark:
    try:
        args = [ast.literal_eval(arg) for arg in call.args]
        kwargs = {word.arg: ast.literal_eval(word.value) for word in call.keywords}
    except ValueError:
        raise ValueError(f"line {call.lineno}: {name}() takes only literals") from None
    return getattr(pytest.mark, name)(*args, **kwargs).mark


def read(path: Path) -> FileMarks:
    """Read the markers of a file.

    Raises:
        pytest.UsageError: The file has a syntax error, or a marker has invalid arguments.
    """
    try:
        return _read(ast.parse(path.read_bytes(), path))
    except (SyntaxError, TypeError, ValueError) as error:
        raise pytest.UsageError(f"{path}: {error}") from None


def _read(module: ast.Module) -> FileMarks:
    header: ast.AST = ast.Pass()
    for node in module.body:
        match node:
            case ast.Assign([ast.Name("pytestmark")]) | ast.AnnAssign(ast.Name("pytestmark")):
                header = node
    needs: list[str] = []
    for node in ast.walk(header):
        match node:
            case ast.Call(ast.Attribute(attr="needs")):
                needs += _evaluate("needs", node).args
    components.check_names(needs)

    of_file = marks_in(header)
    suite = latest("core", *_suites(of_file))
    by_statement = {node: marks_in(node) for node in module.body}
    # Slow cases may also come from another module.
    suites = {suite, "slow"}.union(*map(_suites, by_statement.values()))
    found = {each: set(suites) for each in _configurations(of_file)}
    for node, marks in by_statement.items():
        # A slow test that alone needs four ranks must not make the other suites start them.
        is_slow = isinstance(node, ast.FunctionDef) and any(
            ast.unparse(decorator) == "pytest.mark.slow" for decorator in node.decorator_list
        )
        for each in _configurations([*of_file, *marks]):
            found.setdefault(each, set()).update({"slow"} if is_slow else suites)
    return FileMarks(suite, tuple(needs), found)
