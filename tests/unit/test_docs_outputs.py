"""The manual shows the captured outputs of real commands, trimmed and otherwise unchanged."""

import runpy
import socket
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

tool = SimpleNamespace(**runpy.run_path(str(Path(__file__).parents[2] / "tools/outputs/run.py")))


def test_each_run_of_omitted_lines_is_marked_once() -> None:
    text = "start\nstep 1\nstep 2\nsaved step 2\nstep 3\n"
    assert tool.trim(text, "step ") == "start\n...\nsaved step 2\n...\n"
    assert tool.trim(text, None) == text


def test_paths_and_the_host_are_replaced() -> None:
    text = f"/tmp/a/runs {sys.prefix}/bin on {socket.gethostname()}"
    assert tool.neutral(text, Path("/tmp/a")) == "/scratch/me/runs /home/me/venv/bin on login1"


@pytest.mark.parametrize("old", ["", "old\n\nlines\n"])
def test_only_a_marked_block_is_filled(old: str) -> None:
    page = "<!-- output: top -->\n```text\n{}```\n\n```text\nhpc-dl top\n```\n"
    assert tool.fill(page.format(old), {"top": "new \\1\n"}) == page.format("new \\1\n")


@pytest.mark.parametrize(
    ("page", "message"),
    [
        ("<!-- output: tip -->\n```text\n```\n", "'tip'; choose from top"),
        ("<!-- output: top -->\n\n```text\n```\n", "directly follow"),
    ],
)
def test_a_wrong_marker_is_refused(page: str, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        tool.fill(page, {"top": "new\n"})


def test_every_marked_block_holds_its_output() -> None:
    outputs = tool.trimmed_outputs()
    assert all(text.strip(".\n") for text in outputs.values())
    texts = {page: page.read_text() for page in tool.pages()}
    stale = [page.name for page, text in texts.items() if tool.fill(text, outputs) != text]
    assert stale == [], "run `python tools/outputs/run.py`"
