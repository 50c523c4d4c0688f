"""The documentation site builds without warnings, is complete, and works offline."""

import ast
import re
import subprocess
import sys
from pathlib import Path

import pytest
from browser import chromium

from hpc_dl.cli import main

pytestmark = [pytest.mark.system, pytest.mark.needs("mkdocs")]

ROOT = Path(__file__).parents[3]
#: Builds the site, and fails if that has imported a framework.
BUILD = """
import sys
from mkdocs.__main__ import cli
cli(["build", "--strict", "--site-dir", sys.argv[1]], standalone_mode=False)
assert not {"torch", "tensorflow", "keras"} & sys.modules.keys()
"""


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("site")
    done = subprocess.run(
        [sys.executable, "-c", BUILD, folder], cwd=ROOT, capture_output=True, text=True, timeout=240
    )
    assert done.returncode == 0, done.stderr
    return folder


def exports(module: str) -> list[str]:
    """Return a module's ``__all__`` without importing it; empty if it has none."""
    path = ROOT.joinpath(*module.split("."))
    source = path / "__init__.py" if path.is_dir() else path.with_suffix(".py")
    found = re.search(r"^__all__ = (\[.*?\])", source.read_text(), re.MULTILINE | re.DOTALL)
    return ast.literal_eval(found[1]) if found else []


def test_every_public_name_and_command_is_in_the_reference(site: Path) -> None:
    index = (ROOT / "docs/reference/api.md").read_text()
    rows = re.findall(r"^\| \[(.*)\]\((.*)\.md\)", index, re.MULTILINE)
    assert rows
    missing = []
    for modules, page in rows:
        html = (site / "reference" / f"{page}.html").read_text()
        for module in re.findall(r"`(.*?)`", modules):
            # Exported submodules have sections of their own, or only repeat other names.
            names = set(exports(module)) - {"__version__", "mpi_ops"}
            missing += [f"{module}.{name}" for name in names if f'id="{module}.{name}"' not in html]
    html = (site / "reference/cli.html").read_text()
    missing += [name for name in main.list_commands(None) if f'id="hpc-dl-{name}"' not in html]
    assert missing == []


def test_pages_load_nothing_from_the_network(site: Path) -> None:
    remote = re.compile(r'<(?:script|link|img)\b[^>]*\b(?:src|href)="(?:https?:)?//[^"]*')
    assert [url for page in site.rglob("*.html") for url in remote.findall(page.read_text())] == []


@pytest.mark.slow
@pytest.mark.needs("chromium")
def test_search_works_without_a_server(site: Path, tmp_path: Path) -> None:
    with chromium(tmp_path) as page:
        page.open((site / "index.html").as_uri())
        page.evaluate("document.querySelector('[name=query]').focus()")
        page.call("Input.insertText", text="ShardedSampler")
        page.call("Input.dispatchKeyEvent", type="keyUp", key="r")
        page.wait_for("document.querySelector('.md-search-result__link')")
        links = page.evaluate(
            "[...document.querySelectorAll('.md-search-result a')].map(a => a.href)"
        )
    assert any(link.endswith("#hpc_dl.data.ShardedSampler") for link in links)
