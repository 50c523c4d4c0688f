"""Strings that name a part of the package still name one, so that a rename fails a test.

Optional parts are imported by name, or looked up in ``sys.modules``. Neither mypy nor
``test_layers.py`` follows such a string, and a failed lookup often just turns a feature off. The
targets are read from their source, so no framework is imported.
"""

import ast
import functools
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

pytestmark = pytest.mark.system


ROOT = Path(__file__).parents[2]
REFERENCE = re.compile(r"hpc_dl(\.\w+)+(:\w+)?")
#: Calls whose string arguments only label a logger, a thread or a queue.
LABELING = {"getLogger", "Thread", "CommQueue", "StreamQueue"}
#: Other strings that look like references: entry point groups, keys and names of threads.
LABELS = {
    "hpc_dl.class",
    "hpc_dl.compressors",
    "hpc_dl.devices",
    "hpc_dl.on_divergence",
    "hpc_dl.shared",
}
#: Calls that take a module's name and return the module.
LOOKUPS = {"import_module", "importlib.import_module", "sys.modules.get"}


def source_of(module: str) -> Path | None:
    path = ROOT / module.replace("hpc_dl.slurm", "slurm").replace(".", "/")
    return next((p for p in (path / "__init__.py", path.with_suffix(".py")) if p.is_file()), None)


def bound_names(node: ast.AST) -> Iterator[str]:
    """Yield the names that the statements below a node bind, outside of functions and classes."""
    for child in ast.iter_child_nodes(node):
        if isinstance(child, ast.FunctionDef | ast.ClassDef):
            yield child.name
        elif isinstance(child, ast.alias):
            yield child.asname or child.name
        elif isinstance(child, ast.Name) and isinstance(child.ctx, ast.Store):
            yield child.id
        else:
            yield from bound_names(child)


@functools.cache
def exists(reference: str) -> bool:
    """Return whether ``module``, ``module:name`` or ``module.name`` exists."""
    if source_of(reference.replace(":", ".")):
        return True
    module, _, name = reference.rpartition(":" if ":" in reference else ".")
    path = source_of(module)
    return path is not None and name in bound_names(ast.parse(path.read_text()))


def assignments(nodes: list[ast.AST]) -> Iterator[tuple[str, ast.expr]]:
    for node in nodes:
        if isinstance(node, ast.Assign):
            yield ast.unparse(node.targets[0]), node.value
        elif isinstance(node, ast.NamedExpr | ast.AnnAssign) and node.value is not None:
            yield ast.unparse(node.target), node.value


def references(source: str) -> set[str]:
    """Return the modules that a file names in strings, and the names that it takes from them."""
    tree = ast.parse(source)
    nodes = list(ast.walk(tree))
    constants = dict(assignments(list(tree.body)))

    def text(node: ast.expr) -> str:
        value = constants.get(node.id) if isinstance(node, ast.Name) else node
        return value.value if isinstance(value, ast.Constant) and type(value.value) is str else ""

    def modules(node: ast.expr, variables: list[tuple[str, ast.expr]]) -> list[str]:
        """Return the names of the modules that an expression may look up."""
        match node:
            case ast.Name(id=name):
                return [m for key, value in variables if key == name for m in modules(value, [])]
            case ast.IfExp():
                return modules(node.body, variables) + modules(node.orelse, variables)
            case ast.Call(args=[first, *_]) if ast.unparse(node.func) in LOOKUPS:
                return [text(first)]
            case ast.Subscript(value=ast.Attribute(attr="modules")):
                return [text(node.slice)]
        return []

    found, labels = set(), set()
    for node in nodes:
        match node:
            case ast.Call(func=ast.Name(id=name) | ast.Attribute(attr=name)) if name in LABELING:
                labels.update(node.args, (keyword.value for keyword in node.keywords))
            case ast.Call(func=ast.Name(id="is_instance"), args=[_, module, kind]):
                found.add(f"{text(module)}:{text(kind)}")
            case ast.Call(func=ast.Name(id="lazy_exports"), args=[_, table]):
                for module, names in ast.literal_eval(table).items():
                    found.update(f"{module}:{name}" for name in names)
            case ast.Constant(value=str()) if node not in labels:  # A call precedes its arguments.
                found.add(node.value)
            case ast.FunctionDef():
                body = list(ast.walk(node))
                variables = list(assignments(body))
                for use in body:
                    match use:
                        case ast.Attribute(value=owner, attr=name):
                            found.update(f"{m}:{name}" for m in modules(owner, variables))
                        case ast.Call(func=ast.Name(id="getattr"), args=[owner, key, *_]):
                            found.update(f"{m}:{text(key)}" for m in modules(owner, variables))
    return set(filter(REFERENCE.fullmatch, found)) - LABELS


def test_every_reference_in_the_package_exists() -> None:
    found = [
        (path, reference)
        for path in sorted({*ROOT.glob("hpc_dl/**/*.py"), *ROOT.glob("jobs/**/*.py")})
        if '"hpc_dl.' in re.sub(r"getLogger\(.*\)", "", source := path.read_text())
        for reference in references(source)
    ]
    found += [
        (path, module)
        for path in ROOT.glob("slurm/*.j2")
        for module in re.findall(r"-m (hpc_dl[.\w]+)", path.read_text())
    ]
    assert len(found) > 100
    missing = [f"{path.relative_to(ROOT)}: {name}" for path, name in found if not exists(name)]
    assert missing == [], "correct these, or add one that is no reference to LABELS"


@pytest.mark.parametrize(
    "line",
    [
        'command = ["-m", "hpc_dl.core.{}"]',
        'observer = "hpc_dl.core.lazy:{}"',
        'is_instance(x, "hpc_dl.core.lazy", "{}")',
        'lazy_exports(__name__, {{"hpc_dl.core.lazy": ["{}"]}})',
        'importlib.import_module("hpc_dl.core.lazy").{}()',
        "sys.modules[MODULE].{}()",
        'getattr(sys.modules.get("hpc_dl.core.lazy"), "{}", None)',
        "module = sys.modules.get(MODULE) if x else None; module.{}()",
        "(module := sys.modules.get(MODULE)) and module.{}()",
    ],
)
def test_a_renamed_target_is_noticed(line: str) -> None:
    def missing(name: str) -> list[str]:
        source = f'MODULE = "hpc_dl.core.lazy"\ndef f(x):\n    {line.format(name)}'
        return [reference for reference in references(source) if not exists(reference)]

    assert missing("lazy" if "-m" in line else "is_instance") == []
    assert len(missing("renamed")) == 1
