"""Check hpc_dl on this machine's GPUs, in stages; `make test-gpu` runs this.

    python tools/check_gpus.py [--tiny] [--timeout SECONDS] [STAGE ...] [-- PYTEST ARGUMENTS]

Two ranks share a single GPU, and otherwise have one each. Nothing is installed or downloaded. A
stage that fails or hangs does not prevent the later ones. Each command writes its log to the output
directory while it runs, and summary.txt there is rewritten after every stage.
"""

import argparse
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[1]
sys.path.insert(0, str(ROOT / "tests"))

from harness import components  # noqa: E402

HPC_DL = (sys.executable, "-m", "hpc_dl.cli")
BENCHMARK = str(ROOT / "benchmarks/gpu.py")
#: Seconds in which an interrupted command can end its ranks, and pytest can print its failures.
GRACE = 30.0
#: The tests that need these components are not part of the stage "tests".
HOROVOD = "gpu_horovod"
TENSORFLOW = "tensorflow_gpu"


@dataclass(frozen=True)
class Check:
    """A command that must exit with 0."""

    name: str
    command: Sequence[str]
    needs: Sequence[str] = ()
    """Entries of ``tests/harness/components.py``, without which the command is not run."""
    variables: Mapping[str, str] = field(default_factory=dict)
    script: str = ""
    """The text of ``train.py`` in the empty directory in which the command runs."""
    in_clone: bool = False
    """Whether the command runs at the top of the clone instead."""


class Stage(NamedTuple):
    """Checks that run at the same time, and their time limit."""

    seconds: float
    checks: Sequence[Check]


class Result(NamedTuple):
    """How a check has ended: ``passed``, ``FAILED`` or ``not run``."""

    verdict: str
    name: str
    detail: str

    def __str__(self) -> str:
        return f"{self.verdict}: {self.name} ({self.detail})"


def script_checks() -> list[Check]:
    """Return what a new user runs first: the demo, and the README's scripts and commands."""
    readme = (ROOT / "README.md").read_text()
    pytorch, keras = re.findall(r"(?s)<!-- run on [^>]*>\n```python\n(.*?)```", readme)
    launch = (*HPC_DL, "launch", "-n", "2")
    backends = {"torch": [], "jax": ["jax_gpu"], "tensorflow": [TENSORFLOW]}
    return [
        Check("doctor", [*HPC_DL, "doctor"]),
        Check("make demo", [*launch, str(ROOT / "jobs/digits.py")], ["sklearn"]),
        Check("README, PyTorch", [*launch, "train.py"], script=pytorch),
        Check("README, rehearse", [*HPC_DL, "rehearse", "train.py"], script=pytorch),
        *(
            Check(
                f"README, Keras on {backend}",
                [*launch, "train.py"],
                ["keras", *needs],
                {"KERAS_BACKEND": backend},
                script=keras,
            )
            for backend, needs in backends.items()
        ),
    ]


def machine_stages(size: Sequence[str], pytest_arguments: Sequence[str]) -> dict[str, Stage]:
    """Return the stages for one machine. The timings have the GPUs to themselves."""
    benchmark = (*HPC_DL, "launch", "--nproc-per-node", "gpu", BENCHMARK)
    pytest = (sys.executable, "-m", "pytest", "--device=gpu", "--tb=short")

    def tests(name: str, option: str, *needs: str) -> list[Check]:
        return [Check(name, [*pytest, option, *pytest_arguments], needs, in_clone=True)]

    return {
        "scripts": Stage(180, script_checks()),
        "steps": Stage(180, [Check("step times", [*benchmark, "steps", *size])]),
        "saves": Stage(120, [Check("save times", [*benchmark, "saves", *size])]),
        "tests": Stage(420, tests("device tests", f"--not-needing={HOROVOD},{TENSORFLOW}")),
        "horovod": Stage(300, tests("tests over Horovod", f"--needing={HOROVOD}", HOROVOD)),
        "tensorflow": Stage(900, tests("TensorFlow tests", f"--needing={TENSORFLOW}", TENSORFLOW)),
    }


def cluster_stages(size: Sequence[str], job: Mapping[str, str]) -> dict[str, Stage]:
    """Return the stages for all nodes of a Slurm job; ``job`` holds Slurm's variables."""
    srun = ("srun", "--gpu-bind=none", "--kill-on-bad-exit=1", "--wait=0")
    if cpus := job.get("SLURM_CPUS_PER_TASK"):  # Some versions of srun do not inherit it.
        srun += (f"--cpus-per-task={cpus}",)
    worker = (*srun, sys.executable, "-m", "hpc_dl.launch.worker")
    preflight = [*srun, *HPC_DL, "preflight", f"--ranks={job['SLURM_NTASKS']}"]
    keras = str(ROOT / "tests/support/keras_on_gpus.py")
    paths = [str(components.GPU_TENSORFLOW_HOROVOD), os.environ.get("PYTHONPATH", "")]
    variables = {"NCCL_DEBUG": os.environ.get("NCCL_DEBUG", "WARN"), **job}
    on_tensorflow = {
        **variables,
        "KERAS_BACKEND": "tensorflow",
        "PYTHONPATH": os.pathsep.join(filter(None, paths)),
    }

    def stage(seconds: float, name: str, command: list[str], *needs: str) -> Stage:
        given = on_tensorflow if TENSORFLOW in needs else variables
        # A temporary directory would exist only on this node.
        return Stage(seconds, [Check(name, command, needs, given, in_clone=True)])

    return {
        "network": stage(240, "nodes and network", [*preflight, f"--script={BENCHMARK}"]),
        "all-steps": stage(420, "step times on all nodes", [*worker, BENCHMARK, "steps", *size]),
        "all-keras": stage(180, "TensorFlow on all nodes", [*worker, keras], TENSORFLOW),
    }


def end(process: subprocess.Popen[bytes]) -> None:
    """Interrupt a command, and kill what is left of it after `GRACE`."""
    # srun would only print its status at a single SIGINT.
    is_srun = isinstance(process.args, list) and process.args[0] == "srun"
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGTERM if is_srun else signal.SIGINT)
    with suppress(subprocess.TimeoutExpired):
        process.wait(GRACE)
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()


class Runner:
    """Runs checks, and copies their output to the log files in ``output`` and to stdout."""

    def __init__(self, output: Path):
        self._output = output
        self._is_interrupted = False

    def run_stage(self, stage: Stage) -> list[Result]:
        """Run the checks of a stage at the same time."""
        with ThreadPoolExecutor(len(stage.checks)) as pool:
            try:
                return list(pool.map(lambda check: self._run(check, stage), stage.checks))
            except KeyboardInterrupt:
                self._is_interrupted = True
                raise

    def _run(self, check: Check, stage: Stage) -> Result:
        if problem := components.problem(*check.needs):
            return Result("not run", check.name, problem)
        log = self._output / f"{re.sub(r'\W+', '-', check.name).lower()}.log"
        prefix = f"{check.name}: " if len(stage.checks) > 1 else ""
        began = time.monotonic()
        with tempfile.TemporaryDirectory(prefix="hpc-dl-check-") as folder, log.open("wb") as file:
            Path(folder, "train.py").write_text(check.script)
            process = subprocess.Popen(
                list(check.command),
                cwd=ROOT if check.in_clone else folder,
                env={**os.environ, "PYTHONUNBUFFERED": "1", **check.variables},
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=file,
                start_new_session=True,
            )
            is_late = False
            for line in _follow(log, process):
                if line:
                    print(prefix + line, end="", flush=True)
                elif self._is_interrupted or time.monotonic() > began + stage.seconds:
                    is_late = True
                    end(process)
        if is_late:
            return Result("FAILED", check.name, f"ended after {stage.seconds:.0f} s; see {log}")
        details = [f"{time.monotonic() - began:.0f} s", *_counts(log.read_text(errors="replace"))]
        if process.returncode:
            details.append(f"exit code {process.returncode}; see {log}")
        return Result("FAILED" if process.returncode else "passed", check.name, "; ".join(details))


def _follow(log: Path, process: subprocess.Popen[bytes]) -> Iterator[str]:
    """Yield the lines of a log until its process has ended, and "" whenever there is none."""
    with log.open("rb") as file:
        unfinished = b""
        while True:
            has_ended = process.poll() is not None
            *lines, unfinished = (unfinished + file.read()).split(b"\n")
            if has_ended and unfinished:
                lines.append(unfinished)
            yield from (line.decode(errors="replace") + "\n" for line in lines)
            if has_ended:
                return
            yield ""
            time.sleep(0.2)


def _counts(log: str) -> list[str]:
    """Return pytest's totals, or the number of the benchmark's rows that were not run."""
    if totals := re.findall(r"^=+ (\d+ \w+.*) in [\d.]+s", log, re.MULTILINE):
        return totals[-1:]
    left_out = log.count("not run")
    return [f"{left_out} parts not run"] if left_out else []


def describe_machine() -> str:
    """Return the GPUs and the versions, from another process so that this one holds no GPU."""
    query = (
        "import platform, torch; assert torch.accelerator.is_available(), 'it sees none'; "
        "gpus = torch.get_device_module(); "
        "print(f'{gpus.device_count()} x {gpus.get_device_name()}, ', end=''); "
        "print(f'Python {platform.python_version()}, torch {torch.__version__}')"
    )
    done = subprocess.run(
        [sys.executable, "-c", query], capture_output=True, text=True, timeout=600, check=False
    )
    if done.returncode:
        cause = done.stderr.strip().rpartition("\n")[2].removeprefix("AssertionError: ")
        raise SystemExit(
            f"torch in {sys.prefix} cannot use a GPU ({cause}). Run this on a GPU node with a GPU "
            "build of torch: make test-gpu GPU_PYTHON=/path/to/python"
        )
    return f"{done.stdout.strip()}, {len(os.sched_getaffinity(0))} cores"


def main() -> int:
    """Run the stages, and print the summary."""
    words = sys.argv[1:]
    split = words.index("--") if "--" in words else len(words)
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("stages", nargs="*", metavar="STAGE", help="default: all, in their order")
    parser.add_argument("--tiny", action="store_true", help="time tiny models, as for mock GPUs")
    parser.add_argument("--timeout", type=float, help="seconds for each stage, in place of its own")
    parser.add_argument("--all-nodes", action="store_true", help="add the stages for a Slurm job")
    parser.add_argument("--output", type=Path, default=ROOT / "build/gpu-report")
    options = parser.parse_args(words[:split])

    # The stages for one machine start their own ranks, so they must not see the allocation.
    job = {name: os.environ.pop(name) for name in list(os.environ) if name.startswith("SLURM_")}
    size = ["--tiny"] if options.tiny else []
    stages = machine_stages(size, words[split + 1 :])
    if options.all_nodes:
        if "SLURM_NTASKS" not in job:
            parser.error("--all-nodes needs a Slurm job; submit tools/check_gpus.sbatch")
        stages |= cluster_stages(size, job)
    if unknown := [name for name in options.stages if name not in stages]:
        more = "" if options.all_nodes else ". tools/check_gpus.sbatch adds those for several nodes"
        parser.error(f"there is no stage {unknown[0]!r}; choose from {', '.join(stages)}{more}")

    began = time.monotonic()
    machine = describe_machine()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    options.output.mkdir(parents=True, exist_ok=True)
    runner = Runner(options.output)
    results: list[Result] = []
    for name in options.stages or stages:
        stage = stages[name]._replace(seconds=options.timeout or stages[name].seconds)
        print(f"=== {name}, for at most {stage.seconds:.0f} s", flush=True)
        results += runner.run_stage(stage)
        title = f"=== Summary: {(time.monotonic() - began) / 60:.1f} minutes on {machine}"
        summary = "\n".join(map(str, [title, *results]))
        (options.output / "summary.txt").write_text(summary + "\n")
    print(summary)
    return int(any(result.verdict == "FAILED" for result in results))


if __name__ == "__main__":
    sys.exit(main())
