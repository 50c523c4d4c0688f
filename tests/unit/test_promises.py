"""Every guarantee has a test in CI, and every ``promise`` marker quotes the current documents."""

import ast
import re
from collections.abc import Iterator
from typing import NamedTuple

import pytest
from harness.components import ROOT
from harness.declarations import SUITES, latest, marks_in

README, GUARANTEES = ROOT / "README.md", ROOT / "docs/reference/guarantees.md"
LIMITS = ROOT / "docs/reference/limits.md"


class Promise(NamedTuple):
    test: str
    quotation: str
    is_slow: bool


def normalize(text: str) -> str:
    return " ".join(text.split())


def guarantees_in(page: str) -> Iterator[str]:
    """Yield the bullets and paragraphs outside the introduction and "Not guaranteed"."""
    for section in page.split("\n## ")[1:]:
        if not section.startswith("Not guaranteed\n"):
            _, *blocks = re.split(r"\n+[-*] |\n\n+", section.strip())
            yield from (normalize(block) for block in blocks if not block.startswith("#"))


def has_only_slow_cases(decorator: ast.expr) -> bool:
    match decorator:
        case ast.Call(ast.Attribute(attr="parametrize"), [_, ast.List(cases) | ast.Tuple(cases)]):
            return all(pytest.mark.slow.mark in marks_in(case) for case in cases)
    return False


def own_marks(node: ast.Module | ast.ClassDef | ast.FunctionDef) -> list[pytest.Mark]:
    """Return the markers that apply to all cases of a file, class or function."""
    trees = [
        decorator
        for decorator in getattr(node, "decorator_list", ())
        if "parametrize(" not in ast.unparse(decorator) or has_only_slow_cases(decorator)
    ]
    for statement in node.body:
        match statement:
            case ast.Assign([ast.Name("pytestmark")]) | ast.AnnAssign(ast.Name("pytestmark")):
                trees.append(statement)
    return marks_in(*trees)


def promises_in(
    node: ast.Module | ast.ClassDef | ast.FunctionDef,
    name: str,
    suite: str = "core",
    inherited: tuple[pytest.Mark, ...] = (),
) -> Iterator[Promise]:
    """Yield the promises of the tests in a node. As in a run, the closest suite marker wins."""
    own = own_marks(node)
    suite = latest(*([mark.name for mark in own if mark.name in SUITES] or [suite]))
    marks = (*inherited, *own)
    if not isinstance(node, ast.FunctionDef):
        for child in node.body:
            if isinstance(child, ast.ClassDef | ast.FunctionDef):
                yield from promises_in(child, f"{name}::{child.name}", suite, marks)
    elif node.name.startswith("test"):
        on_ranks = {mark.kwargs.get("suite") for mark in marks if mark.name == "ranks"}
        is_slow = suite == "slow" or on_ranks == {"slow"}
        for mark in marks:
            if mark.name == "promise":
                yield from (Promise(name, normalize(text), is_slow) for text in mark.args)


@pytest.fixture(scope="module")
def promises() -> list[Promise]:
    found: list[Promise] = []
    for path in sorted(ROOT.glob("tests/**/test_*.py")):
        if b"mark.promise" in (source := path.read_bytes()):
            found += promises_in(ast.parse(source, path), str(path.relative_to(ROOT)))
    assert found
    return found


def test_every_guarantee_is_quoted_by_a_test(promises: list[Promise]) -> None:
    guarantees = list(guarantees_in(GUARANTEES.read_text("utf-8")))
    assert guarantees
    # Words that occur in several guarantees count for none of them.
    matches = [[text for text in guarantees if each.quotation in text] for each in promises]
    untested = [text[:80] for text in guarantees if [text] not in matches]
    assert not untested, "\n".join(["mark a real job with pytest.mark.promise for:", *untested])


def test_every_quotation_is_in_the_documents(promises: list[Promise]) -> None:
    pages = [normalize(path.read_text("utf-8")) for path in (README, GUARANTEES, LIMITS)]
    stale = [
        f"{test}: {quotation!r}"
        for test, quotation, _ in promises
        if not quotation or not any(quotation in page for page in pages)
    ]
    assert not stale, "\n".join(["not in README.md, guarantees.md or limits.md:", *stale])


def test_no_promise_is_on_a_slow_test(promises: list[Promise]) -> None:
    slow = sorted({each.test for each in promises if each.is_slow})
    assert not slow, "\n".join(["CI does not run these; move them to core or system:", *slow])


def test_a_page_is_split_into_bullets_and_paragraphs() -> None:
    page = (
        "# Title\n\nintroduction\n\n## First\n\n- a\n  b\n- c\n\nd\n\n"
        "## Not guaranteed\n\n- x\n\n### Why\n\ny\n\n## Last\n\n### Part\n\ne\nf\n"
    )
    assert list(guarantees_in(page)) == ["a b", "c", "d", "e f"]


@pytest.mark.parametrize(
    ("of_file", "of_class", "of_test", "is_slow"),
    [
        ("system", "other", "slow", True),
        ("system", "slow", "other", True),
        ("slow", "other", "other", True),
        ("slow", "other", "system", False),
        ("ranks(4, suite='slow')", "other", "system", True),
        ("ranks(4, suite='slow')", "other", "ranks(2)", False),
        ("system", "other", "parametrize('n', [param(2, marks=pytest.mark.slow)])", True),
        ("system", "other", "parametrize('n', [1, param(2, marks=pytest.mark.slow)])", False),
    ],
)
def test_slow_tests_are_recognized(
    of_file: str, of_class: str, of_test: str, is_slow: bool
) -> None:
    source = f"""
pytestmark = pytest.mark.{of_file}
@pytest.mark.{of_class}
class TestA:
    @pytest.mark.promise("some  words")
    @pytest.mark.{of_test}
    def test_b(self): ...
"""
    expected = Promise("file::TestA::test_b", "some words", is_slow)
    assert list(promises_in(ast.parse(source), "file")) == [expected]
