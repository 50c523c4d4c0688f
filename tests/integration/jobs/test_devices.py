"""On an accelerator the jobs train in bf16 without host synchronizations, and survive a kill."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

import in_turn
import mock_gpus
import pytest
import simulator
from device_runs import (
    EPOCHS,
    SAVED,
    STEPS,
    Command,
    accelerator_environment,
    batch_bytes,
    interrupt,
    losses,
    pack_photographs,
    run,
    steady_steps,
)
from job_runs import ROOT, TIMEOUT, Finished

pytest.importorskip("torch")
pytest.importorskip("sklearn")
pytestmark = [
    pytest.mark.slow,
    pytest.mark.needs("mpirun"),
    pytest.mark.accelerator,
    pytest.mark.timeout(6 * TIMEOUT),
]

JOBS = ("resnet50", "language")
SIDE, BATCH, CONTEXT = 32, 2, 16
TEXT = ("language", "--context", CONTEXT, "--batch-size", BATCH, "--generate-tokens", 2)
TINY_GPT = (*TEXT, "--layers", 2, "--width", 32)
NEVER_SAVE = ("--checkpoint-every", 0)


class Runs(NamedTuple):
    """Uninterrupted runs by their names, and those that were killed as ``"NAME resumed"``."""

    by_name: Mapping[str, Finished]
    reports: list[simulator.Report]
    """Of the launch, in which the uninterrupted runs came first. Real GPUs give none."""


def train_and_resume(
    folder: Path, commands: Mapping[str, Command], on_accelerator: dict[str, str]
) -> Runs:
    resumed = {f"{name} resumed": command for name, command in commands.items()}
    for name, command in resumed.items():
        interrupt(folder, name, command, on_accelerator)
    straight = {name: (*command, *NEVER_SAVE) for name, command in commands.items()}
    counting = {**on_accelerator, simulator.REPORTS: str(folder / "counts")}
    finished = run(folder, {**straight, **resumed}, counting)
    for each in finished.values():
        assert each.code == 0, each.out  # A race on the simulator fails the launch.
    return Runs(finished, simulator.read_reports(folder / "counts"))


def check_resumed(runs: Runs, name: str, precision: str = "bf16") -> None:
    straight, resumed = runs.by_name[name], runs.by_name[f"{name} resumed"]
    assert f"resumes after step {SAVED} of {STEPS}" in resumed.out
    assert resumed.summary["precision"] == straight.summary["precision"] == precision
    if runs.reports:
        assert losses(resumed) == losses(straight)
        assert resumed.summary["weights_digest"] == straight.summary["weights_digest"]
    else:  # The kernels of real GPUs are not deterministic.
        assert losses(resumed) == pytest.approx(losses(straight), rel=0.1)


def check_steps(runs: Runs, position: int = 0) -> None:
    if not runs.reports:
        pytest.skip("only the simulator counts synchronizations")
    for report in runs.reports:
        assert report.contexts == [report.rank]
        for step in steady_steps(report, position):
            assert step.syncs == 0, step
            # The loss, for the Checkpointer and for `report_loss`, and the norm of each parameter
            # and bucket (161 and 4 in ResNet-50).
            assert step.to_host <= 4 * (2 + 161 + 4), step
            assert step.collectives, step


@pytest.fixture(scope="module")
def tiny(tmp_path_factory, on_accelerator, request) -> Runs:
    """Run the jobs of the selected tests, in one launch."""
    folder = tmp_path_factory.mktemp("devices")
    images = ("--data", pack_photographs(folder, 2 * SIDE), "--image-size", SIDE)
    commands = {
        "resnet50": ("resnet50", *images, "--batch-size", BATCH, "--lr", 1e-4),
        "language": (*TINY_GPT, "--dropout", 0.1, "--accumulate", 2),
    }
    here = [item.name for item in request.session.items if item.path == request.path]
    if not any("resnet50" in name for name in here):
        del commands["resnet50"]
    return train_and_resume(folder, commands, on_accelerator)


@pytest.mark.parametrize("job", JOBS)
def test_a_killed_job_resumes_with_the_losses_of_an_uninterrupted_one(tiny: Runs, job: str) -> None:
    check_resumed(tiny, job)


@pytest.mark.parametrize("job", JOBS)
def test_the_host_does_not_wait_for_the_device_in_a_step(tiny: Runs, job: str) -> None:
    check_steps(tiny, list(tiny.by_name).index(job))


def test_resnet50_images_travel_as_uint8(tiny: Runs) -> None:
    if not tiny.reports:
        pytest.skip("only the simulator counts bytes")
    steps, tested = 2 * EPOCHS * STEPS - SAVED, 2 * EPOCHS * 8  # of both runs, on each rank
    pixels = (steps * BATCH + tested) * SIDE * SIDE * 3
    # The language job's texts are counted too. As float32, the images would be four times as big.
    assert pixels < batch_bytes(tiny.reports[0]) < 1.5 * pixels


# It downloads 350 MB, and writes checkpoints of 1 GB.
def test_distilgpt2_trains_and_resumes(tmp_path: Path, on_accelerator: dict[str, str]) -> None:
    command = (*TEXT, "--pretrained", "distilbert/distilgpt2", "--dropout", 0.1)
    runs = train_and_resume(tmp_path, {"distilgpt2": command}, on_accelerator)
    check_resumed(runs, "distilgpt2")
    *_, first_test, _, last_test = losses(runs.by_name["distilgpt2"])
    assert last_test < first_test < 7  # Random weights would give 10.8.
    check_steps(runs)


@pytest.mark.parametrize(
    "options",
    [(), ("--shard", "gradients", "--accumulate", 2), ("--strategy", "local_sgd:every=2")],
)
def test_fp16_resumes_with_its_loss_scale(
    options: Command, tmp_path: Path, on_accelerator: dict[str, str]
) -> None:
    command = (*TINY_GPT, "--precision", "fp16", *options)
    runs = train_and_resume(tmp_path, {"fp16": command}, on_accelerator)
    check_resumed(runs, "fp16", "fp16")
    if not options:  # A sharded optimizer takes trial steps, which shift the simulator's counts.
        check_steps(runs)


def test_a_run_from_the_cpu_resumes_on_an_accelerator_in_fp32(
    tmp_path: Path, on_accelerator: dict[str, str]
) -> None:
    """Its optimizer was not fused, and has kept its step counters on the host."""
    interrupt(tmp_path, "moved", TINY_GPT, accelerator_environment(None))
    commands = {"moved": TINY_GPT, "straight": (*TINY_GPT, "--precision", "fp32")}
    moved, straight = run(tmp_path, commands, on_accelerator).values()
    assert moved.summary["precision"] == "fp32"
    assert losses(moved) == pytest.approx(losses(straight), rel=1e-4)


def test_a_device_without_bf16_trains_in_fp32_or_refuses(
    tmp_path: Path, on_accelerator: dict[str, str]
) -> None:
    if on_accelerator[simulator.DEVICE] != "sim":
        pytest.skip("only the simulator can hide its bfloat16")
    commands = {"default": TINY_GPT, "bf16": (*TINY_GPT, "--precision", "bf16")}
    default, refused = run(tmp_path, commands, {**on_accelerator, simulator.NO_BF16: "1"}).values()
    assert default.summary["precision"] == "fp32"
    assert "FAILED with exit code 2" in refused.out
    assert "pass --precision fp32, or run on a GPU that supports bf16" in refused.out
    assert not refused.folder.exists()


def test_a_pipeline_accumulates_in_bf16(tmp_path: Path, on_accelerator: dict[str, str]) -> None:
    options = (*TINY_GPT, *NEVER_SAVE, "--pipeline", 2, "--microbatches", 2)
    commands = {"whole": (*options, "--batch-size", 4), "halves": (*options, "--accumulate", 2)}
    whole, halves = run(tmp_path, commands, on_accelerator).values()
    assert halves.summary["precision"] == "bf16"
    assert losses(halves)[::2] == pytest.approx(losses(whole)[::2], rel=1e-2)


@pytest.mark.parametrize("job", ["digits", "language"])
def test_a_compiled_job_trains_like_an_eager_one(
    job: str, tmp_path: Path, on_accelerator: dict[str, str]
) -> None:
    """The backend aot_eager traces like Inductor, which has no kernels for the simulator."""
    environment, options = on_accelerator, (*TINY_GPT[1:], "--steps", 3)
    if job == "digits":
        options = ("--batch-size", 256)
        # Tracing mispredicts the strides of their channels-last convolutions.
        if environment[simulator.DEVICE] == "sim" or mock_gpus.IS_ACTIVE:
            environment = accelerator_environment(None)
    setup, check = tmp_path / "setup.py", tmp_path / "check.py"
    setup.write_text("import torch\ntorch.compiler.set_default_backend('aot_eager')\n")
    check.write_text(
        "from torch._dynamo.utils import counters\n"
        "assert counters['stats']['unique_graphs'] and not counters['graph_break'], counters\n"
    )
    words = [ROOT / "jobs" / f"{job}.py", *options, "--epochs", 1, *NEVER_SAVE, "--run-dir"]
    commands = {
        "setup": [setup],
        "eager": [*words, "eager"],
        "compiled": [*words, "compiled", "--compile"],
        "check": [check],
    }
    scripts = {name: in_turn.Script(tmp_path, command) for name, command in commands.items()}
    for output in in_turn.run(scripts, 2, TIMEOUT, **environment).values():
        assert "FAILED" not in output, output
    eager, compiled = (Finished(0, "", "", tmp_path / name) for name in ("eager", "compiled"))
    assert losses(compiled) == pytest.approx(losses(eager), rel=1e-2)


def test_the_language_job_compiles_on_a_mesh_and_resumes_uncompiled(tmp_path: Path) -> None:
    setup, check = tmp_path / "setup.py", tmp_path / "check.py"
    setup.write_text("import torch\ntorch.compiler.set_default_backend('eager')\n")
    check.write_text(
        "import torch\nfrom torch._dynamo.utils import counters\n"
        "assert counters['stats']['unique_graphs'] and not counters['graph_break'], counters\n"
        "counters.clear()\ntorch.compiler.reset()\n"
    )
    layouts = {
        "own": ("--pipeline", 2),
        **{x: ("--config", "llama", f"--{x}", 2) for x in ("fsdp", "tensor", "pipeline")},
    }
    commands: dict[str, list[Any]] = {"setup": [setup]}
    for name, layout in layouts.items():
        job = [ROOT / "jobs" / "language.py", *TINY_GPT[1:], "--epochs", 1, "--steps", 4, *layout]
        saving = ("--checkpoint-every", 2, "--run-dir", name)
        commands[f"{name}-eager"] = [*job, *NEVER_SAVE, "--run-dir", f"{name}-eager"]
        commands[name] = [*job, *saving, "--compile"]
        commands[f"{name}-check"] = [check]
        commands[f"{name}-resumed"] = [*job, *saving, "--resume", 2]
    scripts = {name: in_turn.Script(tmp_path, command) for name, command in commands.items()}
    for output in in_turn.run(scripts, 2, TIMEOUT).values():
        assert "FAILED" not in output, output
    for name in layouts:
        eager, resumed = (Finished(0, "", "", tmp_path / x) for x in (f"{name}-eager", name))
        assert losses(resumed) == pytest.approx(losses(eager), rel=1e-4)


def test_the_examples_train_on_the_accelerator(
    tmp_path: Path, on_accelerator: dict[str, str]
) -> None:
    examples = {
        "torch/mnist.py": ("--epochs", 1),
        "torch/imagenet.py": ("--epochs", 1),
        "torch/uneven_batches.py": (),
        "torch/distilgpt2.py": ("--model", "tiny", "--steps", 2),
        "compression/rules.py": (),
        "compression/onebit_adam.py": (),
        "data/resume.py": (),
        "elastic/digits.py": (),
        "strategies/uneven_batches.py": (),
        "strategies/lost_ranks.py": (),
        "scripts/train_horovod.py": (),
        "scripts/train_ddp.py": (),
        "scripts/train_fsdp2.py": (),
        "torch/fsdp_nodes.py": ("--steps", 2),
    }
    # Runs an example, and checks on which devices its forward passes have computed.
    check = tmp_path / "check.py"
    check.write_text(
        "import runpy, sys, torch\n"
        "devices = set()\n"
        "hook = torch.nn.modules.module.register_module_forward_hook(\n"
        "    lambda module, *_: devices.update(p.device.type for p in module.parameters())\n"
        ")\n"
        "sys.argv.pop(0)\n"
        "runpy.run_path(sys.argv[0], run_name='__main__')\n"
        "hook.remove()\n"
        "assert devices == {torch.accelerator.current_accelerator().type}, devices\n"
    )
    scripts = {
        name: in_turn.Script(tmp_path, [check, ROOT / "examples" / name, *options])
        for name, options in examples.items()
    }
    said = in_turn.run(scripts, 2, 3 * TIMEOUT, **on_accelerator)
    assert list(said) == list(examples), list(said.values())[-1]
    for output in said.values():
        assert "FAILED" not in output, output
