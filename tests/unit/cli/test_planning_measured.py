"""What ``hpc-dl plan --from`` predicts from the record of a run."""

import json
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from click.testing import CliRunner, Result

from hpc_dl.arrays import Parameter
from hpc_dl.cli import main
from hpc_dl.sync.auto.links import Links
from hpc_dl.sync.auto.step_recorder import MeasuredStep

pytestmark = pytest.mark.system


#: 64 MB of gradients in buckets of 8 MB, and a link that carries them in 0.64 s.
PARAMETERS = tuple(Parameter(f"p{i}", (1024, 1000), np.dtype("float32")) for i in range(16))
LINKS = Links(1e8, 1e-3, 0.0)
MEASURED = MeasuredStep(2, 1, 1.2, 0.9, 0.6, PARAMETERS, 10**9, True, LINKS)
WIRE = sum(p.nbytes for p in PARAMETERS) / LINKS.bandwidth


def plan(folder: Path, *options: str, measured: MeasuredStep = MEASURED) -> Result:
    measured.write(folder)
    return CliRunner().invoke(main, ["plan", "--from", str(folder), *options])


def steps(folder: Path, *options: str, **measured: Any) -> dict[tuple[str, int], dict[str, Any]]:
    done = plan(folder, "--json", *options, measured=MEASURED._replace(**measured))
    assert done.exit_code == 0, done.output
    return {(row["strategy"], row["ranks"]): row for row in json.loads(done.stdout)}


NONE = ("--compression", "none")


def test_buckets_are_sent_when_they_are_full(tmp_path: Path) -> None:
    """The first of 8 is full after an eighth of backward; from then on the link is busy."""
    found = steps(tmp_path, *NONE, "--strategy", "allreduce")
    # Backward begins with the first of 16 gradients, and 2 fill a bucket.
    expected = 0.9 - 0.6 + 0.6 / 15 + WIRE + 8 * 3e-3
    assert found["allreduce", 2]["step"] == pytest.approx(expected, rel=0.01)
    assert found["allreduce", 2]["efficiency"] == pytest.approx(0.9 / expected, rel=0.01)
    assert found["allreduce", 8]["step"] > found["allreduce", 2]["step"] + 0.7 * WIRE


@pytest.mark.slow
@pytest.mark.parametrize("ranks", [2, 8, 1024])
def test_int8_takes_a_quarter_of_the_time_on_slow_links(tmp_path: Path, ranks: int) -> None:
    """What a rank gathers of each other one shrinks with their number."""
    options = ("--strategy", "allreduce", "--ranks", str(ranks), "--compression")
    dense, int8 = (
        steps(tmp_path, *options, name, links=Links(1e4, 0.0, 0.0))["allreduce", ranks]["step"]
        for name in ("none", "int8")
    )
    assert int8 / dense == pytest.approx(0.25, rel=0.05)


def test_strategies_send_less_often_or_to_fewer(tmp_path: Path) -> None:
    specs = ("local_sgd:every=4", "gossip:kind=sgp", "parameter_server", "gossip:kind=adpsgd")
    found = steps(tmp_path, *NONE, *(word for spec in specs for word in ("--strategy", spec)))
    local, gossip, server, alone = (found[spec, 8]["step"] - 0.9 for spec in specs)
    assert local == pytest.approx(2 * 7 / 8 * WIRE / 4, rel=0.05)
    assert gossip == pytest.approx(WIRE, rel=0.05)
    assert server == pytest.approx(2 * 7 * WIRE, rel=0.05)
    assert alone == 0


@pytest.mark.slow
@pytest.mark.parametrize(("ranks", "ratio"), [(4, 18), (24, 35), (512, 35)])
@pytest.mark.parametrize("has_torch", [True, False])
def test_sparseloco_is_priced_by_its_exchange(
    tmp_path: Path, ranks: int, ratio: int, has_torch: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not has_torch:
        for module in ("torch", "hpc_dl.compress.chunked_topk"):
            monkeypatch.setitem(sys.modules, module, None)
    options = (*NONE, "--ranks", str(ranks), "--strategy=diloco:every=8")
    sparse = "sparseloco:every=8,density=0.125,bits=2"
    found = steps(tmp_path, *options, f"--strategy={sparse}", links=Links(10.0, 0.0, 0.0))
    dense = found["diloco:every=8", ranks]["step"]
    assert dense / found[sparse, ranks]["step"] == pytest.approx(ratio, rel=0.06)


def test_the_command_line_replaces_what_was_measured(tmp_path: Path) -> None:
    options = (*NONE, "--strategy", "allreduce", "--ranks", "16")
    slow = steps(tmp_path, *options)["allreduce", 16]
    fast = steps(tmp_path, *options, "--bandwidth", "100Gbit", "--latency", "2us")
    assert slow["step"] > 1.5
    assert fast["allreduce", 16]["step"] == pytest.approx(0.9, rel=0.01)
    quick = steps(tmp_path, *options, "--bandwidth", "100Gbit", "--latency", "2us", "--compute=9ms")
    assert quick["allreduce", 16]["step"] < 0.03


def test_a_run_on_one_node_needs_the_links_between_nodes(tmp_path: Path) -> None:
    node = MEASURED._replace(per_node=2, links=Links(0.0, 0.0, 1e10))
    said = plan(tmp_path, *NONE, measured=node).stdout
    assert "is assumed: 100 Gbit/s and 20 us; give --bandwidth and --latency" in said
    assert "assumed" not in plan(tmp_path, *NONE, "--bandwidth=1Gbit", measured=node).stdout
    assert "not a multiple" in plan(tmp_path, *NONE, "--ranks", "5", measured=node).stderr


def test_the_record_also_serves_the_layouts(tmp_path: Path) -> None:
    said = plan(tmp_path, "--ranks", "4", "--memory", "1GB").stdout
    assert "shard=gradients" in said
    assert "Assumed" not in said


@pytest.mark.parametrize(
    ("options", "said"),
    [
        (["--params", "7B"], "--from has measured what --params describes"),
        (["--strategy", "gosip"], "unknown strategy 'gosip'"),
        (["--batch", "4"], "add --memory"),
    ],
)
def test_bad_options_are_one_message(tmp_path: Path, options: list[str], said: str) -> None:
    done = plan(tmp_path, *options)
    assert done.exit_code == 2
    assert said in done.stderr


def test_a_run_without_a_record_says_how_to_make_one(tmp_path: Path) -> None:
    done = CliRunner().invoke(main, ["plan", "--from", str(tmp_path)])
    assert done.exit_code == 2
    assert "HPC_DL_MEASURE_STEPS=1" in done.stderr
