"""The rule that selects a release's tests of public behavior, from their source."""

import ast
import json
from collections.abc import Iterator
from pathlib import Path

#: These tests use the package as a program does, on real ranks or in real jobs.
PROGRAMS = ("parallel", "device", "integration", "cluster", "cuda_jobs", "ecosystem", "external")
#: This file needs git's history, and the current suite runs the same programs.
REDUNDANT = "test_released_programs.py"
#: Public, but not on the reference pages: the command line, and the basics of 0.1.0.
ALSO_PUBLIC = {"hpc_dl.cli", "hpc_dl.cli.main", "hpc_dl.world"}


def public_names(api: Path) -> set[str]:
    """Return the modules and the unqualified names in a record of tools/released_api.py."""
    keys = json.loads(api.read_text())["names"]
    return ALSO_PUBLIC | {part for key in keys for part in key.split(":")}


def _internal_imports(tree: ast.AST, public: set[str]) -> Iterator[str]:
    """Yield the names to which ``tree`` binds internals of the package."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Import | ast.ImportFrom):
            prefix = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
            for alias in node.names:
                path = prefix + alias.name
                if path.startswith("hpc_dl.") and public.isdisjoint({path, alias.name}):
                    yield alias.asname or alias.name.partition(".")[0]


def _names_in(tree: ast.AST) -> set[str]:
    """Return the names of variables, and of parameters, which may request fixtures."""
    nodes = list(ast.walk(tree))
    variables = {node.id for node in nodes if isinstance(node, ast.Name)}
    return variables | {node.arg for node in nodes if isinstance(node, ast.arg)}


def using_internals(module: ast.Module, public: set[str]) -> set[str]:
    """Return the names in a file that refer to an internal, directly or through each other."""
    uses = {}
    for node in module.body:
        match node:
            case ast.FunctionDef(name) | ast.ClassDef(name) | ast.Assign([ast.Name(name)]):
                uses[name] = _names_in(node)
    found = set(_internal_imports(module, public))
    while more := {name for name in uses.keys() - found if uses[name] & found}:
        found |= more
    return found


def tests_in(module: ast.Module) -> list[ast.FunctionDef | ast.ClassDef]:
    """Return the test functions and classes of a file."""
    definitions = [node for node in module.body if isinstance(node, ast.FunctionDef | ast.ClassDef)]
    return [node for node in definitions if node.name.startswith(("test_", "Test"))]


def is_promise(test: ast.FunctionDef | ast.ClassDef) -> bool:
    """Return whether a test, or one of its cases, has the marker ``promise``."""
    return any("mark.promise(" in ast.unparse(decorator) for decorator in test.decorator_list)


def select(root: Path, public: set[str]) -> dict[str, bool]:
    """Map the ID of each test of public behavior to whether it has the marker ``promise``."""
    selected = {}
    for file in sorted(root.glob("tests/*/**/test_*.py")):
        path = file.relative_to(root)
        module = ast.parse(file.read_bytes())
        tests = tests_in(module)
        names = {test.name for test in tests}
        # The files directly in tests/unit check the repository, such as its Makefile.
        if path.match("tests/unit/*/*.py"):
            names -= using_internals(module, public)
        elif path.parts[1] not in PROGRAMS or file.name == REDUNDANT:
            names.clear()
        for test in tests:
            if test.name in names or is_promise(test):
                selected[f"{path}::{test.name}"] = is_promise(test)
    return selected
