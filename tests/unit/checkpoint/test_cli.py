"""The commands of ``hpc-dl checkpoint``."""

import json
from pathlib import Path

import numpy as np
import pytest
import torch
from checkpoints import RANKS, save
from click.testing import CliRunner, Result
from safetensors import safe_open
from safetensors.torch import load_file
from thread_cluster import Cluster

from hpc_dl import world
from hpc_dl.checkpoint import Checkpointer, CheckpointError
from hpc_dl.checkpoint.format.tree import flatten
from hpc_dl.checkpoint.parts import part_of
from hpc_dl.checkpoint.ranks.coordination import RanksOverMessages
from hpc_dl.checkpoint.saving.save import Destination
from hpc_dl.checkpoint.state.model_metadata import write_classes
from hpc_dl.checkpoint.storage.lock import Lock
from hpc_dl.checkpoint.store import MANIFEST, Store
from hpc_dl.cli import main
from hpc_dl.comm import Communicator, run_threads

pytestmark = pytest.mark.system


@pytest.fixture
def run(tmp_path: Path) -> Path:
    """Make the folder of a run with checkpoints of steps 1 and 2."""
    for step in (1, 2):
        save(tmp_path / "checkpoints", step, keep=2)
    return tmp_path


def call(*arguments: object) -> Result:
    return CliRunner().invoke(main, ["checkpoint", *map(str, arguments)])


@pytest.mark.parametrize("name", ["", "ls", "verify", "show", "prune", "export"])
def test_help_has_examples(name: str) -> None:
    done = call(*name.split(), "--help")
    assert done.exit_code == 0
    assert f"hpc-dl checkpoint {name}" in done.output.partition("Examples:")[2]


def test_a_run_a_folder_of_checkpoints_or_one_checkpoint_is_accepted(run: Path) -> None:
    (newest, _) = Store(run / "checkpoints").entries()
    for folder, steps in ((run, [2, 1]), (run / "checkpoints", [2, 1]), (newest.folder, [2])):
        done = call("ls", "--json", folder)
        assert [row["step"] for row in json.loads(done.stdout)] == steps
        assert call("ls", folder).stdout.count("complete") == len(steps)
        assert call("verify", folder).exit_code == 0


@pytest.mark.parametrize("name", ["lr[small]", "a[/b]", "steps:100:x", "long" * 50])
def test_names_are_printed_verbatim(tmp_path: Path, name: str) -> None:
    """Rich takes brackets for styles and ``:100:`` for an emoji, and cuts long cells short."""
    with Checkpointer(tmp_path / name) as checkpoint:
        checkpoint.track(**{name: torch.nn.Linear(1, 1, bias=False)}).save(1)

    def column(output: str, number: int) -> str:
        rows = [line.split("│") for line in output.splitlines() if "│" in line]
        return "".join(row[number].strip() for row in rows)

    assert name in column(call("ls", tmp_path / name).stdout, -1)
    shown = call("show", tmp_path / name).stdout
    assert str(tmp_path / name) in shown
    assert name in column(shown, 0)


def test_verify_names_damaged_files(run: Path) -> None:
    newest, older = (entry.folder for entry in Store(run / "checkpoints").entries())
    shards = sorted(newest.glob("shard*"))
    shards[0].write_bytes(shards[0].read_bytes()[:-1])
    shards[1].unlink()
    (older / MANIFEST).write_bytes(b"{}")
    done = call("verify", run)
    assert done.exit_code == 1
    assert all(str(path) in done.stderr for path in (*shards, older))
    assert len(json.loads(call("verify", "--json", run).stdout)["damaged"]) == 3


def test_verify_reports_a_damaged_pack_once_with_its_full_size(tmp_path: Path) -> None:
    def on_rank(comm: Communicator) -> None:
        destination = Destination(Store(tmp_path), RanksOverMessages(comm, 8), {})
        destination.save(1, lambda: flatten({"x": np.array([comm.rank])}))

    def errors() -> list[str]:
        return json.loads(call("verify", "--json", tmp_path).stdout)["damaged"]

    run_threads(17, on_rank)
    (pack,) = tmp_path.glob("step-*/pack-*")
    content = pack.read_bytes()
    for size in (0, 10, len(content) // 2, len(content) - 1):
        pack.write_bytes(content[:size])
        (error,) = errors()
        assert f"{pack} is damaged: it has {size} bytes instead of {len(content)};" in error
    pack.write_bytes(bytes(len(content)))
    (error,) = errors()
    assert "does not match its checksum" in error
    pack.unlink()
    (error,) = errors()
    assert f"cannot read {pack}" in error
    assert "0 of 1 files are here" in call("ls", "--json", tmp_path).stdout


def test_list_is_an_alias_of_ls(run: Path) -> None:
    listed = call("list", run)
    assert (listed.exit_code, listed.stdout) == (0, call("ls", run).stdout)


def test_show_prints_no_python_values(tmp_path: Path) -> None:
    def on_rank(comm: Communicator) -> None:
        facts = {"commit": None, "hosts": ["n1", "n2"]}
        destination = Destination(Store(tmp_path), RanksOverMessages(comm, 8), facts)
        destination.save(1, lambda: flatten({"x": np.zeros(2)}))

    run_threads(1, on_rank)
    shown = call("show", tmp_path).stdout
    assert "commit" not in shown
    assert "hosts     n1, n2\n" in shown
    assert "held by" in shown


def test_show_prints_the_origin_and_the_tensors(run: Path) -> None:
    facts = json.loads(call("show", "--step", 1, "--json", run).stdout)
    assert (facts["step"], facts["ranks"]) == (1, RANKS)
    assert facts["versions"]["numpy"] == np.__version__
    assert facts["tensors"]["w"] == ["float32", [20_000]]
    shown = call("show", run).stdout
    assert "each rank" in next(line for line in shown.splitlines() if line.startswith(" own"))


def test_prune_keeps_the_newest_and_refuses_the_folder_of_a_running_job(run: Path) -> None:
    with Lock(run / "checkpoints"):
        refused = call("prune", "--keep", 1, run)
        assert refused.exit_code == 1
        assert "is used by process" in refused.stderr
    unfinished = Store(run / "checkpoints").begin(3)
    assert call("prune", "--keep", 1, run).exit_code == 0
    assert [entry.step for entry in Store(run / "checkpoints").entries()] == [2]
    assert not unfinished.exists()


def test_prune_removes_nothing_where_the_newest_is_damaged(run: Path) -> None:
    newest, _ = (entry.folder for entry in Store(run / "checkpoints").entries())
    next(newest.glob("shard*")).write_bytes(b"")
    assert call("prune", "--keep", 1, run).exit_code == 1
    assert len(Store(run / "checkpoints").entries()) == 2


def test_torch_loads_an_exported_file(tmp_path: Path) -> None:
    model = torch.nn.Sequential(torch.nn.Linear(3, 200), torch.nn.Linear(200, 200))
    with Checkpointer(tmp_path / "run" / "checkpoints") as checkpoint:
        checkpoint.track(average=[model[0]], model=model).save(5)
    write_classes(tmp_path / "run", ["cat", "dög"])

    target = tmp_path / "model.safetensors"
    done = call("export", "--to", target, tmp_path / "run")
    assert done.exit_code == 0, done.output
    again = torch.nn.Sequential(torch.nn.Linear(3, 200), torch.nn.Linear(200, 200))
    again.load_state_dict(load_file(target))
    assert all(torch.equal(x, model.state_dict()[name]) for name, x in again.state_dict().items())
    with safe_open(target, "pt") as exported:
        assert json.loads(exported.metadata()["classes"]) == ["cat", "dög"]
    unknown = call("export", "--to", target, "--part", "nope", tmp_path / "run")
    assert unknown.exit_code == 2
    assert "unknown part 'nope'; valid: average" in unknown.stderr


def test_export_writes_the_weights_of_a_compiled_keras_model(tmp_path: Path) -> None:
    keras = pytest.importorskip("keras")
    model = keras.Sequential([keras.layers.Input((3,)), keras.layers.Dense(2)])
    model.compile(keras.optimizers.Adam(), "mse")
    with Checkpointer(tmp_path / "run" / "checkpoints") as checkpoint:
        checkpoint.track(model=model).save(5)
    target = tmp_path / "model.safetensors"
    assert call("export", "--to", target, tmp_path / "run").exit_code == 0
    written = load_file(target)
    assert written.keys() == {variable.path for variable in model.variables}
    for variable in model.variables:
        assert np.array_equal(written[variable.path], keras.ops.convert_to_numpy(variable))


def test_variables_that_jax_divides_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    keras = pytest.importorskip("keras")
    dividing = object.__new__(keras.distribution.ModelParallel)
    monkeypatch.setattr(keras.distribution, "distribution", lambda: dividing)
    monkeypatch.setattr(keras.config, "backend", lambda: "jax")

    def on_rank(comm: Communicator) -> None:
        world.init_framework(comm)
        with pytest.raises(CheckpointError, match=r"model: .*ModelParallel .* not on jax"):
            part_of("model", keras.layers.Dense(1))
        world.shutdown()

    run_threads(2, on_rank)


@pytest.mark.parametrize("name", ["ls", "verify", "show"])
def test_a_folder_without_checkpoints_is_an_error(tmp_path: Path, name: str) -> None:
    absent = call(name, tmp_path / "absent")
    assert (absent.exit_code, "there is no directory" in absent.stderr) == (2, True)
    empty = call(name, tmp_path)
    assert (empty.exit_code, "there are no checkpoints" in empty.stderr) == (1, True)


def test_an_unknown_step_is_an_error_that_lists_the_steps(run: Path) -> None:
    assert (
        "no checkpoint of step 7. Names: none; steps: 1, 2" in call("show", "--step", 7, run).stderr
    )


def test_checkpoints_on_a_node_are_listed_and_removed(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, "partner")
    cluster.run(range(2), 2)
    local = ("--node-local", cluster.disk(1))
    (row,) = json.loads(call("ls", "--json", *local, cluster.shared).stdout)
    assert (row["step"], row["state"]) == (2, "1 of 2 files are here")
    assert call("prune", "--keep", 0, cluster.shared).exit_code == 2
    assert call("prune", "--keep", 0, *local, cluster.shared).exit_code == 0
    assert not list(cluster.disk(1).rglob("step*"))
    assert len(Store(cluster.shared).entries()) == 2
