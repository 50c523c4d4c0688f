"""Named checkpoints, `load`, and the saves that rotation must keep."""

import json
import os
import random
from contextlib import suppress

import pytest
import torch
from click.testing import CliRunner
from safetensors.torch import load_file

from hpc_dl import world
from hpc_dl.checkpoint import Checkpointer, CheckpointError, Store, load
from hpc_dl.cli.checkpoint import command
from hpc_dl.comm import run_threads
from hpc_dl.errors import MismatchError, OptionError


def on_ranks(size, main):
    def rank_main(comm):
        world.init_framework(comm)
        try:
            return main(comm.rank)
        finally:
            world.shutdown()

    return run_threads(size, rank_main)


def linear(value=0.0):
    model = torch.nn.Linear(3, 1, bias=False)
    torch.nn.init.constant_(model.weight, value)
    return model


def value_of(model):
    return model.weight[0, 0].item()


def train(root, steps=12, best=(3, 5), rank=0, **options):
    """Train a model whose weights equal the step, beside an average and a state of each rank."""
    model, ema = linear(), linear()
    with Checkpointer(root, every_steps=2, **options) as checkpoint:
        checkpoint.track(model=model, ema=ema, dice=random.Random(rank))
        first = checkpoint.restore() or 0
        for step in range(first + 1, steps + 1):
            torch.nn.init.constant_(model.weight, step)
            torch.nn.init.constant_(ema.weight, -step)
            checkpoint.step()
            if step in best:
                checkpoint.save(name="best")
    return first


def files_of(root):
    return {path: path.stat().st_mtime_ns for path in root.rglob("*")}


def steps_of(root):
    return [entry.step for entry in Store(root).entries()]


@pytest.mark.parametrize(("saving", "loading"), [(1, 1), (2, 2), (3, 2), (1, 3), (17, 2)])
def test_the_best_loads_on_any_world_size_and_changes_nothing(tmp_path, saving, loading):
    root = tmp_path / "checkpoints"
    on_ranks(saving, lambda rank: train(root, rank=rank))
    before = files_of(tmp_path)

    def main(rank):
        model, ema = linear(), linear()
        step = load(tmp_path, name="best", model=model, ema=ema)
        return step, value_of(model), value_of(ema)

    assert on_ranks(loading, main) == [(5, 5, -5)] * loading
    assert files_of(tmp_path) == before
    assert steps_of(root / "_named" / "best") == [5]


def test_load_takes_the_newest_or_a_step_and_leaves_the_generators_alone(tmp_path):
    train(tmp_path)
    model = linear()
    torch.manual_seed(7)
    state = torch.get_rng_state()
    assert (load(tmp_path, model=model), value_of(model)) == (12, 12)
    assert (load(tmp_path, step=10, model=model), value_of(model)) == (10, 10)
    assert load(Store(tmp_path).named("best").entries()[0].folder, model=model) == 5
    assert torch.equal(torch.get_rng_state(), state)


def test_restore_ignores_a_named_checkpoint(tmp_path):
    model = linear()
    with suppress(ZeroDivisionError), Checkpointer(tmp_path).track(model=model) as checkpoint:
        checkpoint.restore()
        checkpoint.step()
        checkpoint.save()
        checkpoint.step()
        checkpoint.save(name="best")
        raise ZeroDivisionError
    with Checkpointer(tmp_path).track(model=model) as checkpoint:
        assert checkpoint.restore() == 1


def test_a_named_save_does_not_replace_the_last_one(tmp_path):
    train(tmp_path, steps=5)
    assert steps_of(tmp_path)[0] == 5


@pytest.mark.parametrize(("more", "expected"), [(0, (3, 3)), (1, (4, 2))])
def test_loading_the_best_loses_no_step_and_is_resumed_if_training_goes_on(
    tmp_path, more, expected
):
    def main(rank):
        model = linear()
        with Checkpointer(tmp_path).track(model=model) as checkpoint:
            checkpoint.restore()
            for step in range(1, 4 + more):
                torch.nn.init.constant_(model.weight, value_of(model) + 1)
                checkpoint.step()
                if step == 1:
                    checkpoint.save(name="best")
                if step == 3:
                    load(tmp_path, name="best", model=model)
            checkpoint.wait()
            saved_before_closing = steps_of(tmp_path)[0]
        assert load(tmp_path, model=model) == saved_before_closing
        return saved_before_closing, value_of(model)

    assert on_ranks(2, main) == [expected] * 2


def test_a_failed_save_keeps_the_former_best(tmp_path):
    values = {"weight": 1}
    with Checkpointer(tmp_path).track(values=values) as checkpoint:
        checkpoint.save(name="best")
        values["weight"] = object()
        with pytest.raises(CheckpointError):
            checkpoint.save(name="best")
    loaded = {}
    load(tmp_path, name="best", values=loaded)
    assert loaded == {"weight": 1}


def test_a_new_experiment_starts_from_old_weights_and_resumes_its_own(tmp_path):
    train(tmp_path / "old")
    model = linear()
    for expected in (5, 6):
        load(tmp_path / "old", name="best", model=model)
        with Checkpointer(tmp_path / "new").track(model=model) as checkpoint:
            checkpoint.restore()
            assert value_of(model) == expected
            torch.nn.init.constant_(model.weight, expected + 1)
            checkpoint.step()


@pytest.mark.parametrize(
    ("options", "listed"),
    [
        ({"name": "worst", "model": None}, "Names: best; steps: 5, 8, 10, 12"),
        ({"step": 7, "model": None}, "steps: 5, 8, 10, 12"),
        ({"name": "best", "net": None}, "no object 'net'.*model, ema, dice"),
    ],
)
def test_an_unknown_name_or_object_lists_those_that_exist(tmp_path, options, listed):
    train(tmp_path)

    def main(rank):
        with pytest.raises(CheckpointError, match=listed):
            load(tmp_path, **{key: value or linear() for key, value in options.items()})

    on_ranks(2, main)


@pytest.mark.parametrize("name", ["", "12", "../best", "a/b", ".best", 3])
def test_a_name_must_be_a_word(tmp_path, name):
    with Checkpointer(tmp_path) as checkpoint, pytest.raises(OptionError, match="valid name"):
        checkpoint.track(model=linear()).save(name=name)


def test_ranks_that_disagree_on_the_best_get_an_error(tmp_path):
    def main(rank):
        checkpoint = Checkpointer(tmp_path).track(model=linear())
        with pytest.raises(MismatchError, match="best"), checkpoint:
            checkpoint.save(name="best" if rank == 0 else None)

    on_ranks(2, main)


def test_the_commands_know_names(tmp_path):
    train(tmp_path / "checkpoints")

    def run(*arguments):
        result = CliRunner().invoke(command, [*arguments, str(tmp_path)], catch_exceptions=False)
        assert result.exit_code == 0, result.output
        return result.output

    run("prune", "--keep", "1")
    rows = json.loads(run("ls", "--json"))
    assert [(row["step"], row["name"]) for row in rows] == [(12, None), (5, "best")]
    assert "name" in run("ls")
    assert "2 checkpoints" in run("verify")
    assert json.loads(run("show", "--step", "best", "--json"))["step"] == 5
    for options, expected in ((["--step", "best"], 5), ([], 12)):
        run("export", *options, "--to", str(tmp_path / "model.safetensors"))
        assert load_file(tmp_path / "model.safetensors")["weight"][0, 0] == expected


@pytest.mark.parametrize("seed", range(5))
def test_only_explicit_saves_displace_explicit_ones(tmp_path, seed):
    explicit = sorted(random.Random(seed).sample(range(1, 30), 4))
    values = {}
    for last in (15, 40):
        with Checkpointer(tmp_path, keep=2, every_steps=4).track(values=values) as checkpoint:
            for step in range((checkpoint.restore() or 0) + 1, last + 1):
                checkpoint.step()
                if step in explicit:
                    checkpoint.save()
    assert steps_of(tmp_path) == [40, 36, explicit[-1], explicit[-2]]


def test_a_second_checkpointer_that_only_saves_need_not_restore(tmp_path):
    for _ in range(2):
        with Checkpointer(tmp_path / "last") as last, Checkpointer(tmp_path / "best") as best:
            last.track(model=linear()).restore()
            last.step()
            best.track(model=linear()).save(1)
    assert steps_of(tmp_path / "best") == [1]


def test_a_checkpointer_that_has_not_restored_refuses_to_train(tmp_path, monkeypatch):
    train(tmp_path)

    def main(rank):
        with Checkpointer(tmp_path).track(model=linear()) as checkpoint:
            for call in (checkpoint.step, checkpoint.save, lambda: checkpoint.save(name="best")):
                with pytest.raises(CheckpointError, match=r"restore\(\) has not been called"):
                    call()

    on_ranks(2, main)
    assert steps_of(tmp_path) == [12, 10, 8]
    monkeypatch.setitem(os.environ, "HPC_DL_ALLOW_OVERWRITE", "1")
    with Checkpointer(tmp_path).track(model=linear()) as checkpoint:
        checkpoint.step()
    assert steps_of(tmp_path)[0] == 1


@pytest.mark.parametrize("resizes", [False, True])
def test_only_a_module_that_resizes_its_placeholder_loads_another_shape(tmp_path, resizes):
    def observer(length):
        model = linear()
        model.register_buffer("scale", torch.full([length], float(length)))
        return model

    def resize(module, state, *_):
        module.scale.resize_(state["scale"].shape)

    with Checkpointer(tmp_path).track(model=observer(3)) as checkpoint:
        checkpoint.step()
    model = observer(1)
    if resizes:
        model.register_load_state_dict_pre_hook(resize)
        load(tmp_path, model=model)
        assert model.scale.tolist() == [3, 3, 3]
    else:
        with pytest.raises(CheckpointError, match="size mismatch for scale"):
            load(tmp_path, model=model)


@pytest.mark.parametrize("async_save", [False, True])
def test_a_saved_buffer_can_still_take_its_shape(tmp_path, async_save):
    """The observers of quantization-aware training resize theirs in the first forward pass."""
    model = linear()
    model.register_buffer("minimum", torch.tensor([]))
    model.register_buffer("scale", torch.ones(1))
    with Checkpointer(tmp_path, async_save=async_save).track(model=model) as checkpoint:
        checkpoint.restore()
        checkpoint.save(0)
        assert [len(buffer.resize_(3).fill_(1)) for buffer in model.buffers()] == [3, 3]
