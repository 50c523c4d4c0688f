"""The guides stay short. Words are counted as by ``wc -w``."""

from pathlib import Path

DOCS = Path(__file__).parents[2] / "docs"


def words(page: Path) -> int:
    return len(page.read_text().split())


def test_each_guide() -> None:
    guides = {page.name: words(page) for page in DOCS.glob("*.md") if page.name != "benchmarks.md"}
    assert guides
    too_long = {name: count for name, count in guides.items() if count > 1_800}
    assert too_long == {}, "keep the task and its common limits, and move rules to docs/reference"
