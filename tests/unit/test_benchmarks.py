"""The tables that benchmarks print."""

import importlib
import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

pytestmark = pytest.mark.system


FOLDER = Path(__file__).parents[2] / "benchmarks"


@pytest.fixture
def load(monkeypatch: pytest.MonkeyPatch) -> Any:
    """Import a script as the program that it is: its folder is on the path."""
    monkeypatch.syspath_prepend(FOLDER)
    yield importlib.import_module
    for name in (
        *("printing", "equal_loss", "throttled", "compress", "between_nodes", "strategies"),
        "elastic",
    ):
        sys.modules.pop(name, None)


def test_losses_are_compared_with_the_baseline_of_the_same_seeds(load: Any) -> None:
    bench = load("equal_loss")
    methods = {
        bench.Method("allreduce", seeds=3): [(2.0, 4e8), (3.0, 4e8), (4.0, 4e8)],
        bench.Method("sparseloco", lr=0.5): [(2.02, 4e5)],
        bench.Method("alone"): [(2.2, 100.0)],
    }
    outcomes = {
        run: bench.Outcome(loss, 0.5, sent)
        for method, seeds in methods.items()
        for run, (loss, sent) in zip(bench.runs_of("text", 2, method), seeds, strict=True)
    }
    refused = bench.Method("allreduce", "onebit")
    outcomes[bench.runs_of("text", 2, refused)[0]] = bench.Outcome(refused="does not converge")
    assert bench.table("text", 2, bench.points("text", 2, [*methods, refused], outcomes)).rows == [
        ["allreduce", "3", "3.000 ± 0.577", "+0.0% ± 0.0%", "50.0%", "400.00", "1.0", "", ""],
        ["sparseloco, inner rate 0.5", "1", "2.020", "+1.0%", "50.0%", "0.40", "1,000.0", "", ""],
        ["alone", "1", "2.200", "+10.0%", "50.0%", "", "", "", ""],
        ["onebit", "", "refused", "", "", "", "", "", ""],
    ]


def test_the_tasks_of_edens_warmup_have_adams_defaults_and_show_the_norm(load: Any) -> None:
    bench = load("equal_loss")
    methods = bench.ROWS["rare-classes", 2]
    runs = [run for method in methods for run in bench.runs_of("rare-classes", 2, method)]
    assert {(run.beta1, run.beta2) for run in runs} == {(0.9, 0.999)}
    outcomes = {run: bench.Outcome(1.0, 1.0, 1e6, norm=1.5) for run in runs}
    assert len(outcomes) == 3 * len(methods)
    rows = bench.table("rare-classes", 2, bench.points("rare-classes", 2, methods, outcomes)).rows
    names = ["allreduce", "eden:warmup=0", "eden", "eden, fp8 for the head"]
    assert [(row[0], row[-1]) for row in rows] == [(name, "1.50") for name in names]


def test_runs_in_the_file_of_results_are_not_trained_again(load: Any, tmp_path: Path) -> None:
    bench = load("equal_loss")
    (run,) = bench.runs_of("digits", 4, bench.Method("diloco"))
    results = tmp_path / "results.jsonl"
    results.write_text(json.dumps({"run": run._asdict(), "outcome": {"loss": 0.25}}) + "\n")
    assert bench.complete([run], results)[run].loss == 0.25


@pytest.mark.slow
def test_workers_as_threads_train_like_one_worker_with_the_whole_batch(
    load: Any, tmp_path: Path
) -> None:
    pytest.importorskip("torch")
    bench = load("equal_loss")
    whole = bench.Run(bench.SMALL_TEXT, "sgd", 1, "allreduce", "none", lr=0.2, seed=0, steps=16)
    divided = whole._replace(workers=8)
    # SGD is linear, so averaging the updates in every step equals averaging the gradients.
    local = divided._replace(strategy="diloco:every=1,lr=1,momentum=0")
    alone, plugin = divided._replace(strategy="alone"), divided._replace(compression="ternary")
    refused = divided._replace(strategy="sparseloco", compression="int4")
    ddp = divided._replace(strategy="ddp")
    runs = [whole, divided, local, alone, plugin, refused, ddp]
    found = bench.complete(runs, tmp_path / "results")
    expected = pytest.approx(found[whole].loss, abs=1e-4)
    assert found[divided].loss == expected
    assert (found[ddp].loss, found[ddp].sent) == (expected, found[divided].sent)
    assert found[local].loss == expected
    assert found[alone].loss != expected
    assert found[divided].sent == 16 * 2 * 7 / 8 * 4 * 23_200
    assert 14 < found[divided].sent / found[plugin].sent < 16
    assert "compresses its updates itself" in found[refused].refused


def test_steps_are_compared_with_what_was_measured(load: Any) -> None:
    throttled = load("throttled")
    results = {
        "none": ([2.0, 2.0], 8e6, 0.1),
        "auto": ([1.0, 1.0], 1e6, 0.2),
        "ddp": ([4.0, 4.0], 0.0, 0.3),
    }
    table = throttled.table("1gbit", 4, 2048, results)
    assert table.title == "4 hosts, links of 1gbit: a step of 25.2 million parameters"
    assert table.rows == [
        ["none", "2000 (2000-2000)", "100", "8.00", "1.00 x", ""],
        ["auto", "1000 (1000-1000)", "200", "1.00", "2.00 x", ""],
        ["ddp", "4000 (4000-4000)", "300", "", "0.50 x", ""],
    ]


def test_exchanges_are_compared_with_what_a_host_must_send(load: Any) -> None:
    bench = load("between_nodes")
    second = {bench.OURS: [1.0], bench.MPI4PY: [2.0]}
    results = dict.fromkeys(("float32", "all-to-all"), second)
    results["float16"] = {bench.OURS: [1.0], bench.TCP: [3.0]}
    results[bench.MESSAGE] = {bench.MESSAGE: [0.25]}
    table = bench.table(4, 2, "8388608kbit", {"1024MB": results})  # 2 ** 30 bytes in 1.024 s
    assert [row[0] for row in table.rows] == [f"{name}, 1024MB" for name in bench.EXCHANGES[:3]]
    for row in table.rows:
        # Two ranks on a host send a buffer each; an all-reduce goes there and back.
        assert row[4:8] == ["1536.0", "375.0", "0.65", "2.67"]
    assert [row[8:] for row in table.rows] == [["", ""], ["1.95", "8.00"], ["", ""]]


def test_every_compressor_is_a_peer(load: Any) -> None:
    from hpc_dl.compress import names

    throttled = load("throttled")
    assert {peer.partition(":")[0] for peer in throttled.OURS} == {"alone", "auto", *names()}


def test_kernels_in_numpy_stand_beside_the_compiled_ones(load: Any) -> None:
    bench = load("compress")
    seconds = bench.measure(1 << 12, 1, 1, ["onebit", "demo"])
    rows = {row[0]: row[1:] for row in bench.table(seconds, 1 << 12).rows}
    for name in ("onebit encode", "onebit decode", "demo encode", "demo decode"):
        assert all(float(cell) >= 0 for cell in rows[name])
    assert rows["copy"][-1] == ""  # it is NumPy's


def test_strategies_are_compared_with_the_allreduce_the_soonest_first(load: Any) -> None:
    bench = load("strategies")

    def run(seconds: float, loss: float = 0.1) -> Any:
        return [bench.Point(seconds * part / 100, loss) for part in range(1, 101)]

    runs = {
        "allreduce": [run(1.0), run(4.0)],
        "easgd": [run(1.0), run(9.0, loss=0.5)],
        "gossip": [run(2.0), run(1.0)],
    }
    assert bench.table(runs, goal=0.3).rows == [
        ["gossip", "2.00", "0.5 x", "1.00", "4.0 x"],
        ["allreduce", "1.00", "1.0 x", "4.00", "1.0 x"],
        ["easgd", "1.00", "1.0 x", "-", ""],
    ]


def test_a_document_gets_the_same_table(load: Any) -> None:
    printing = load("printing")
    results = printing.Results("a title", ("what", "ms"), [["none", "1"], ["fp16", "2"]])
    assert printing.markdown(results).splitlines() == [
        "a title:",
        "",
        "| what | ms |",
        "| --- | ---: |",
        "| none | 1 |",
        "| fp16 | 2 |",
    ]


def test_lost_work_includes_the_time_of_the_absent_rank(load: Any) -> None:
    """One of 3 ranks is lost in a step that takes 1 s longer, and is absent for 6 steps."""
    bench = load("elastic")
    steps = [bench.Step(number, number, 3) for number in range(5)]
    steps += [bench.Step(number + 1, number, 2) for number in range(5, 11)]
    steps += [bench.Step(number + 1, number, 3) for number in range(11, 14)]
    found = {
        "replaced": [bench.Measured(steps, killed=4.5, began=0.0, ended=14.0)],
        "stalled": [bench.Measured(steps[:5], killed=4.5, began=0.0, ended=30.0)],
    }
    assert bench.table(found, bench.FailureSchedule(30.0, node_after=0.0, step=1.0)).rows == [
        ["replaced", "1 of 1", "1.00 (1.00-1.00)", "3.00 (3.00-3.00)", "90%", "1.000"],
        ["stalled", "0 of 1", "25.00 (25.00-25.00)", "26.00 (26.00-26.00)", "13%", "1.000"],
    ]


def test_the_parameter_server_benchmark_runs(tmp_path: Path) -> None:
    """It implements the protocols of models and optimizers itself, and must follow them."""
    launch = [sys.executable, "-m", "hpc_dl.cli", "launch", "-n", "2"]
    script = [FOLDER / "parameter_server.py", "--megabytes=1", "--rounds=2", "--repeats=1"]
    output = subprocess.check_output([*launch, *script], cwd=tmp_path, text=True, timeout=120)
    assert "async, weights copied" in output
