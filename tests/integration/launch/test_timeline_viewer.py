"""The viewer of chrome://tracing reads a time line of real ranks.

It is Catapult's trace viewer. Debian builds Chromium without it, and has it among the sources of
Go, whose ``go tool trace`` shows it: ``apt-get install chromium golang-src``.
"""

import json
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
from browser import Page, chromium
from harness.components import missing
from launches import Launch

pytestmark = [pytest.mark.slow, pytest.mark.needs("mpirun", "chromium")]

STEPS = 5
#: Has several buckets, which another thread sends during backward. Rank 1 is late.
SCRIPT = f"""
import torch
import hpc_dl.torch as hvd

hvd.init()
torch.manual_seed(0)
model = torch.nn.Sequential(*(torch.nn.Linear(1024, 1024) for _ in range(5)))
optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.01))
for x in torch.utils.data.DataLoader(torch.ones({STEPS}, 1024)):
    optimizer.zero_grad()
    time.sleep(0.05 * RANK)
    model(x).square().mean().backward()
    optimizer.step()
"""
_SHOW = """
window.model = new tr.Model();
new tr.importer.Import(model).importTraces([%s]);
window.view = document.createElement('tr-ui-timeline-view');
const tracks = Polymer.dom(view).appendChild(document.createElement('track-view-container'));
tracks.id = 'track_view_container';
view.style = 'width: 100%%; height: 100vh';
document.body.appendChild(view);
"""
_READ = """
const tree = slices => slices.map(
    s => ({name: s.title, begin: s.start, end: s.end, inside: tree(s.subSlices)}));
Object.fromEntries(model.getAllProcesses().sort((a, b) => a.compareTo(b)).map(process => [
    process.name,
    Object.fromEntries(Object.values(process.threads).map(
        thread => [thread.name, tree(thread.sliceGroup.topLevelSlices)])),
]))
"""


@pytest.fixture
def viewer(tmp_path: Path) -> Path:
    """Write a page that has the viewer."""
    found = sorted(Path("/usr/share").glob("go-*/src/**/static/trace_viewer_full.html"))
    if not found:
        missing("no trace viewer here; on Debian: apt-get install chromium golang-src")
    needed = found[-1].with_name("webcomponents.min.js").as_uri()
    page = tmp_path / "viewer.html"
    start = f'<!DOCTYPE html><meta charset="utf-8"><script src="{needed}"></script>'
    page.write_bytes(start.encode() + found[-1].read_bytes())
    return page


def show(page: Page, viewer: Path, trace: Path) -> Any:
    """Show a file; return what the viewer has drawn: trees of bars, by process and thread."""
    page.open(viewer.as_uri())
    page.wait_for("window.WebComponents && window.CustomElements?.ready")
    page.evaluate(_SHOW % json.dumps(trace.read_text()) + "null")
    page.wait_for("view.trackViewContainer_")
    page.evaluate("view.model = model; null")
    page.wait_for("view.trackView")
    page.evaluate("new Promise(f => requestAnimationFrame(() => requestAnimationFrame(f)))")
    return page.evaluate(_READ)


def assert_nested(bars: list[Any]) -> None:
    """Check that bars lie inside or beside each other; Perfetto leaves out those that do not."""
    assert all(one["end"] <= other["begin"] + 1e-6 for one, other in pairwise(bars)), bars
    for bar in bars:
        assert_nested(bar["inside"])


def test_the_viewer_shows_the_steps_of_each_rank(
    launch: Launch, viewer: Path, tmp_path: Path
) -> None:
    trace = tmp_path / "ranks.json"
    with chromium(tmp_path / "profile") as page:
        done = launch(SCRIPT, options=("--timeline", trace))
        assert done.code == 0, done.err
        shown = show(page, viewer, trace)
        assert page.evaluate("model.importWarnings") == []
        page.photograph(tmp_path / "ranks.png")

    assert [name.partition(" on ")[0] for name in shown] == ["rank 0", "rank 1"]
    steps = []
    for threads in shown.values():
        assert [*threads] == ["training", "hpc_dl.mpi"]
        for bars in threads.values():
            assert_nested(bars)
        assert any(bar["name"].startswith("allreduce") for bar in threads["hpc_dl.mpi"])
        steps.append([bar for bar in threads["training"] if bar["name"].startswith("step")])
        # Of the first step only the end is known.
        assert "reduction" in [bar["name"] for bar in threads["training"]]
        assert [bar["name"] for bar in steps[-1]] == [f"step {n}" for n in range(2, STEPS + 1)]
        for step in steps[-1]:
            assert {"data", "reduction"} <= {bar["name"] for bar in step["inside"]}
    for early, late in zip(*steps, strict=True):  # One clock: rank 0 waits for the sleep of rank 1.
        assert early["end"] >= late["begin"] + 50
