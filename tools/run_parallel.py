"""Run the tests of tests/parallel on real ranks, in worlds of several sizes.

    python tools/run_parallel.py --sizes 1,2,3 --comm mpi,horovod
    python tools/run_parallel.py --sizes 2 --comm mpi tests/parallel/test_torch_optimizer.py -k adam
    python tools/run_parallel.py --device sim

Without a path the files of each framework get launches of their own; those of Keras one for each
of its backends. Over MPI one launch holds worlds of all sizes (`worlds.py`); Horovod has one in a
process. Tests with many cases run each in one of the worlds, and TensorFlow and Keras have one
size. Over Horovod only its conformance and parity are tested, each framework on another size. With
--all everything is, on all sizes, and the tests that are marked as slow run, too. What is not an
option of this program goes to pytest.

With --device, two ranks run the tests that use the fixture `device`, and those of tests/device, on
the simulated accelerator or on real GPUs. The package chooses the communicator, as for a user.
"""

import argparse
import re
import signal
import sys
import tempfile
import time
from collections.abc import Mapping
from dataclasses import dataclass, replace
from itertools import cycle
from pathlib import Path
from typing import NamedTuple

sys.path.append(str(Path(__file__).resolve().parents[1] / "tests" / "support"))

import simulator
import simulator.build
from worlds import WORLDS, pack

from hpc_dl.errors import HpcDlError
from hpc_dl.launch.request import Request, launch

TESTS = Path(__file__).resolve().parents[1] / "tests"
FRAMEWORKS = ("torch", "tensorflow", "keras")
KERAS_BACKENDS = ("tensorflow", "torch")
#: The files of Keras that also run on JAX; tests/parallel/conftest.py skips some of their cases.
ON_JAX = (
    *("test_keras_jax", "test_keras_optimizer", "test_keras_callbacks", "test_keras_replicas"),
    *("test_checkpointer_keras", "test_rollback_keras"),
)

#: Names the file in which ranks note the tests that fail; see tests/parallel/conftest.py.
FAILURES = "HPC_DL_TEST_FAILURES"

#: Exit code of pytest when nothing was selected, as a `-k` may do to one group.
NOTHING_SELECTED = 5
#: Exit codes of a launch that the user or the system ended: the next must not begin.
ENDED = tuple(128 + number for number in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM))


@dataclass(frozen=True)
class Group:
    """Test files that share a process."""

    name: str
    paths: tuple[str, ...]
    keras_backend: str = ""
    """For KERAS_BACKEND, which a process reads once; empty: as it is set."""
    device: str = ""
    """``sim`` or ``gpu``; empty: the CPU."""


class Launch(NamedTuple):
    """A group of tests on some ranks, which form worlds one after the other."""

    group: Group
    comm: str
    ranks: int
    worlds: tuple[str, ...] = ()

    @property
    def title(self) -> str:
        """What tells it from the others."""
        whole = (str(self.ranks),)
        sizes = f" as {', '.join(self.worlds)}" if self.worlds not in ((), whole) else ""
        ranks = f"{self.ranks} rank{'s' * (self.ranks > 1)}{sizes}"
        return ", ".join(filter(None, (self.group.name, ranks, self.comm, self.group.device)))


class Result(NamedTuple):
    """What came of a launch: its exit code, and a line for each failure."""

    code: int
    failures: tuple[str, ...] = ()


def groups(folder: Path) -> list[Group]:
    """Sort the test files by the framework in their name; ``other`` for those without."""
    sorted_files: dict[str, list[str]] = {}
    for path in sorted(folder.glob("test_*.py")):
        words = path.stem.split("_")
        framework = next((word for word in words if word in FRAMEWORKS), "other")
        sorted_files.setdefault(framework, []).append(str(path))
    keras = tuple(sorted_files.pop("keras", ()))
    on_keras = [Group(f"keras on {name}", keras, name) for name in KERAS_BACKENDS if keras]
    if on_jax := tuple(path for path in keras if Path(path).stem in ON_JAX):
        on_keras.append(Group("keras on jax", on_jax, "jax"))
    return [*(Group(name, tuple(paths)) for name, paths in sorted_files.items()), *on_keras]


def device_groups(device: str, paths: tuple[str, ...]) -> list[Group]:
    """Group the files that run on an accelerator: those in ``paths``, or else all of them."""
    files: list[str] = []
    for path in paths or (str(TESTS / "parallel"), str(TESTS / "device")):
        files += map(str, sorted(Path(path).glob("test_*.py"))) if Path(path).is_dir() else [path]
    by_framework: dict[str, list[str]] = {name: [] for name in FRAMEWORKS}
    for file in files:
        words = Path(file.partition("::")[0]).stem.split("_")
        by_framework[next((word for word in words if word in FRAMEWORKS), "torch")].append(file)
    torch, tensorflow, keras = by_framework.values()
    found = [
        Group("torch", tuple(filter(_may_use_device, torch)), "torch", device),
        Group("keras on torch", tuple(filter(_may_use_device, keras)), "torch", device),
    ]
    if device == "gpu":
        keras = [file for file in keras if Path(file).parent.name != "device"]
        found.append(Group("keras on tensorflow", tuple(keras), "tensorflow", device))
    else:  # TensorFlow cannot use the simulator; the tests in tests/device bridge that themselves.
        tensorflow = [file for file in tensorflow if Path(file).parent.name == "device"]
    found.append(Group("tensorflow", tuple(tensorflow), "tensorflow", device))
    return [group for group in found if group.paths]


def _may_use_device(file: str) -> bool:
    """Tell by its text whether a file is worth importing."""
    path = Path(file.partition("::")[0])
    return path.parent.name == "device" or bool(
        re.search(r"\b(device|counted)\b", path.read_text())
    )


def launches(
    chosen: list[Group], sizes: list[int], comms: list[str], *, everything: bool
) -> list[Launch]:
    """Plan as few launches as there can be."""
    plan = []
    for comm in comms:
        if comm.partition(":")[0] == "mpi":
            worlds = tuple(pack(sizes))
            few = min((size for size in sizes if size > 1), default=1)
            plan += [
                Launch(group, comm, few, (str(few),))
                if _has_one_size(group, everything)
                else Launch(group, comm, max(sizes), worlds)
                for group in chosen
            ]
        elif everything:
            able = [group for group in chosen if (comm, group.keras_backend) != ("horovod", "jax")]
            plan += [Launch(group, comm, size) for size in sizes for group in able]
        else:
            on_it = [part for group in chosen if (part := of_horovod(group)).paths]
            several = [size for size in sizes if size > 1] or sizes
            plan += [Launch(*pair) for pair in zip(on_it, cycle([comm]), cycle(several))]
    return plan


def _has_one_size(group: Group, everything: bool) -> bool:
    """Return whether a group runs in only one world over MPI."""
    if group.keras_backend == "jax":  # JAX cannot change its ranks within a process.
        return True
    # These take longest, and the code below them has all sizes in the other launches.
    return not everything and (group.name == "tensorflow" or bool(group.keras_backend))


def of_horovod(group: Group) -> Group:
    """Leave the files that test the communicator itself, and Horovod's own results."""
    names = ("torch_conformance", "tensorflow_conformance", "horovod_parity")
    paths = (path for path in group.paths if any(name in Path(path).name for name in names))
    return replace(group, paths=tuple(paths))


def run(launched: Launch, timeout: float, options: list[str]) -> Result:
    """Run one group on so many ranks."""
    group, comm, ranks, worlds = launched
    title = launched.title
    print(f"== {title}", flush=True)
    start = time.monotonic()
    with tempfile.NamedTemporaryFile("r") as noted:
        request = Request(
            script="pytest",
            # Ranks share the cache folder and would write it at the same time.
            arguments=["-q", "-p", "no:cacheprovider", *options, *group.paths],
            ranks=ranks,
            module=True,
            timeout=timeout,
            environment={
                "HPC_DL_COMM": comm,
                **({WORLDS: ",".join(worlds)} if worlds else {}),
                FAILURES: noted.name,
                **_environment(group),
            },
        )
        result = launch(request, sys.stdout.buffer, sys.stderr.buffer)
        failures = noted.read().splitlines() or result.message.splitlines()
    said = {0: "passed", NOTHING_SELECTED: "nothing was selected"}
    state = said.get(result.code, f"FAILED with exit code {result.code}")
    print(f"== {title}: {state} in {time.monotonic() - start:.1f} s\n", flush=True)
    return Result(result.code, tuple(failures))


def _environment(group: Group) -> dict[str, str]:
    variables = {"KERAS_BACKEND": group.keras_backend, simulator.DEVICE: group.device}
    if group.device == "gpu":  # Tests compare float32 results with the CPU's.
        variables |= {"NVIDIA_TF32_OVERRIDE": "0", "TF_FORCE_GPU_ALLOW_GROWTH": "true"}
    return {name: value for name, value in variables.items() if value}


def main(arguments: list[str]) -> int:
    """Run all that was asked for, and return the exit code."""
    # No abbreviations: an option of pytest's may begin like one of these.
    parser = argparse.ArgumentParser(
        description=__doc__.partition("\n")[0],
        usage="%(prog)s [options] [PATH ...] [options of pytest]",
        allow_abbrev=False,
    )
    parser.add_argument("--sizes", help="numbers of ranks (default: 1,2,3; with --device 2)")
    parser.add_argument("--comm", help="communicators (default: mpi; with --device auto)")
    parser.add_argument("--device", choices=("sim", "gpu"), help="run the tests for accelerators")
    parser.add_argument("--backend", choices=KERAS_BACKENDS, help="with --device: only this one")
    parser.add_argument("--all", action="store_true", help="slow tests, too, and all over Horovod")
    # Each test has a limit of its own; this one is for what comes before and after them.
    parser.add_argument("--timeout", type=float, default=3600, help="seconds for each launch")
    # Pytest's own, named here as their values would else be taken for paths.
    parser.add_argument("-k", metavar="EXPRESSION", help="run tests whose name fits")
    parser.add_argument("-m", metavar="EXPRESSION", help="run tests whose marks fit")
    options, rest = parser.parse_known_args(arguments)
    paths = tuple(word for word in rest if not word.startswith("-"))
    for path in paths:
        if not Path(path.partition("::")[0]).exists():
            parser.error(f"there is no {path!r}; write the value of an option as --option=value")
    selection = [*_given("-k", options.k), *_given("-m", options.m)]
    if not (options.all or options.m):
        selection += ["-m", "not slow"]
    pytest_options = [*selection, *(word for word in rest if word.startswith("-"))]
    sizes = [int(n) for n in (options.sizes or ("2" if options.device else "1,2,3")).split(",")]
    comms = (options.comm or ("auto" if options.device else "mpi")).split(",")
    if options.device:
        chosen = device_groups(options.device, paths)
        chosen = [group for group in chosen if options.backend in (None, group.keras_backend)]
        plan = [Launch(group, comm, size) for comm in comms for size in sizes for group in chosen]
    else:
        chosen = [Group("named", paths)] if paths else groups(TESTS / "parallel")
        if "not system" in (options.m or ""):  # All tests on JAX have that mark.
            chosen = [group for group in chosen if group.keras_backend != "jax"]
        plan = launches(chosen, sizes, comms, everything=options.all or bool(paths))
    if options.device == "sim":
        simulator.build.library()
    results: dict[str, Result] = {}
    for each in plan:
        results[each.title] = run(each, options.timeout, pytest_options)
        if results[each.title].code in ENDED:
            print(f"ended by a signal; {len(plan) - len(results)} launches were not begun")
            return results[each.title].code
    return summary(results, selective=bool(options.k or options.m))


def _given(option: str, value: str | None) -> list[str]:
    return [] if value is None else [option, value]


def summary(results: Mapping[str, Result], *, selective: bool) -> int:
    """Print which launches failed, and why, and return the exit code.

    Args:
        results: of each launch.
        selective: a launch may have nothing to run, as tests were chosen by name or mark.
    """
    fine = (0, NOTHING_SELECTED) if selective else (0,)
    failed = {title: result for title, result in results.items() if result.code not in fine}
    print(f"{len(results) - len(failed)} of {len(results)} launches passed")
    for title, result in failed.items():
        print(f"failed: {title}")
        for line in result.failures:
            print(f"    {line}")
    if failed:
        return 1
    if all(result.code == NOTHING_SELECTED for result in results.values()):
        print("no test was selected")
        return NOTHING_SELECTED
    return 0


if __name__ == "__main__":
    try:
        sys.exit(main(sys.argv[1:]))
    except HpcDlError as error:
        sys.exit(f"Error: {error}")
