"""``hpc-dl horovod build`` and ``hpc-dl horovod status``."""

import json
import os
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, get_args

import click
from rich.console import Console
from rich.markup import escape
from rich.progress import BarColumn, Progress, TaskProgressColumn, TextColumn, TimeElapsedColumn
from rich.table import Table

from hpc_dl.errors import BuildError
from hpc_dl.horovod_build import build as horovod_build
from hpc_dl.horovod_build import installed, wheel_cache
from hpc_dl.horovod_build.build import Progress as Report
from hpc_dl.horovod_build.plan import BuildPlan, BuildRequest, Frameworks, plan_build
from hpc_dl.horovod_build.toolchain import Gpu, default_jobs

_WHEEL_DIR = click.option(
    "--wheel-dir",
    type=click.Path(file_okay=False, path_type=Path),
    help="Cache directory for built wheels.  [default: $XDG_CACHE_HOME/hpc_dl/wheels]",
)


@click.group("horovod")
def command() -> None:
    """Build Horovod for this environment, or show its status.

    \b
    Examples:
      hpc-dl horovod build
      hpc-dl horovod status
    """


@command.command("build")
@click.option(
    "--framework",
    type=click.Choice(get_args(Frameworks)),
    default="auto",
    show_default=True,
    help="Frameworks to build for; auto selects the installed ones.",
)
@click.option(
    "--gpu",
    type=click.Choice(get_args(Gpu)),
    help="Backend for GPU collectives.  [default: nccl with a CUDA framework, otherwise none]",
)
@click.option(
    "--jobs",
    type=int,
    help="Number of parallel compile jobs.  [default: based on cores and memory]",
)
@_WHEEL_DIR
@click.option(
    "--sdist",
    type=click.Path(dir_okay=False, exists=True, path_type=Path),
    help="Horovod source archive, for machines without network access.",
)
@click.option("--force", is_flag=True, help="Rebuild even if the wheel is cached.")
@click.option("--no-install", is_flag=True, help="Build the wheel without installing it.")
@click.option(
    "--timeout",
    type=float,
    default=7200.0,
    show_default=True,
    metavar="S",
    help="Stop the build after S seconds.",
)
def build(
    framework: Frameworks,
    gpu: Gpu | None,
    jobs: int | None,
    wheel_dir: Path | None,
    sdist: Path | None,
    force: bool,
    no_install: bool,
    timeout: float,
) -> None:
    """Build and install Horovod for the frameworks and MPI library of this environment.

    The wheel is cached and reused, without a compiler, as long as Python, the frameworks, MPI, CUDA
    and the patches are unchanged. It works in any matching environment, so a site can share a
    read-only --wheel-dir. See docs/running-on-horovod.md.

    The build needs GCC 9 or newer (11 from PyTorch 2.14 on), make, the Python headers and mpicxx,
    but not mpirun. With a CUDA framework, it also needs nvcc and NCCL, and
    HOROVOD_BUILD_CUDA_CC_LIST=80,90 limits the GPU architectures. It also reads the other
    `HOROVOD_BUILD_*` variables, HOROVOD_CMAKE, NCCL_HOME, HOROVOD_NCCL_HOME, HOROVOD_NCCL_LINK,
    CUDA_HOME, CC, CXX and the compiler flags.

    \b
    Examples:
      hpc-dl horovod build
      hpc-dl horovod build --framework torch --jobs 8
      hpc-dl horovod build --gpu nccl --wheel-dir /project/me/wheels
    """
    console = Console(stderr=True, highlight=False, emoji=False)
    folder = wheel_dir or wheel_cache.default_folder(os.environ)
    request = BuildRequest(folder.absolute(), framework, gpu, jobs, sdist, force, timeout)
    chosen = plan_build(request, os.environ)
    description = f"Horovod {chosen.key.horovod} for {_describe_plan(chosen)}"
    console.print(escape(description), soft_wrap=True)
    start = time.monotonic()
    with _progress_bar(console, jobs or default_jobs()) as progress:
        wheel = horovod_build.build(request, chosen, os.environ, progress)
    took = time.monotonic() - start
    state = f"built in {wheel.seconds:.0f} s" if took > wheel.seconds else "found in the cache"
    console.print(escape(f"{wheel.path} ({state})"), soft_wrap=True)
    if no_install:
        return
    if installed.install_wheel(wheel.path):
        _check_loads(chosen)
        console.print("[green]installed; it loads[/green]")
    else:
        console.print("[green]this build is already installed[/green]")


def _describe_plan(chosen: BuildPlan) -> str:
    gpu = f"GPUs over {chosen.gpu} ({chosen.key.cuda})" if chosen.gpu != "none" else "no GPUs"
    return f"{', '.join(map(str, chosen.frameworks))}, {chosen.key.mpi}, {gpu}"


def _check_loads(chosen: BuildPlan) -> None:
    for framework in chosen.frameworks:
        error = installed.probe(framework.name).error
        if error:
            raise BuildError(
                f"Horovod was built and installed, but does not load with {framework.name}: {error}"
            )


@contextmanager
def _progress_bar(console: Console, jobs: int) -> Iterator[Report]:
    if not console.is_terminal:
        yield _log_progress(console)
        return
    columns = (
        TextColumn("{task.description}"),
        BarColumn(),
        TaskProgressColumn(),
        TimeElapsedColumn(),
    )
    with Progress(*columns, console=console, transient=True) as bar:
        task = bar.add_task(f"compiling, {jobs} at once", total=100)
        yield lambda done: bar.update(task, completed=done)


def _log_progress(console: Console) -> Report:
    """Return a callback that prints a line every 10%, for output that is not a terminal."""
    start = time.monotonic()
    printed = 0

    def report(done: int) -> None:
        nonlocal printed
        if done >= printed + 10:
            printed = done - done % 10
            console.print(f"  {printed:3d} % after {time.monotonic() - start:.0f} s")

    return report


@command.command("status")
@_WHEEL_DIR
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
def status(wheel_dir: Path | None, as_json: bool) -> None:
    """Show how Horovod was built, and whether that matches the installed packages.

    The build configuration is known only if the installed wheel is in the cache. The exit code is 1
    if Horovod is missing or does not work.

    \b
    Examples:
      hpc-dl horovod status
      hpc-dl horovod status --json
    """
    folder = (wheel_dir or wheel_cache.default_folder(os.environ)).absolute()
    state = installed.find_status(folder, os.environ)
    if as_json:
        click.echo(json.dumps(installed.status_json(state), indent=2))
    else:
        _print_status(Console(highlight=False, emoji=False), state)
    works = any(framework.works for framework in state.frameworks.values())
    sys.exit(0 if works and not state.problems else 1)


def _print_status(console: Console, state: installed.InstallStatus) -> None:
    if state.version is None:
        console.print("Horovod is not installed: [bold]hpc-dl horovod build[/bold]")
    else:
        table = Table(title=f"Horovod {state.version}", title_justify="left")
        for heading in ("framework", "installed", "compiled for", "built with", "state"):
            table.add_column(heading)
        for name, framework in state.frameworks.items():
            table.add_row(name, *_table_row(framework))
        console.print(table)
        _print_build_key(console, state)
    for problem in state.problems:
        console.print(f"[red]{escape(problem)}[/red]", soft_wrap=True)
    console.print(escape(f"wheels in {state.folder}:"), soft_wrap=True)
    for wheel in state.wheels:
        line = f"  {wheel.key.name}: {wheel.key.mpi}, built in {wheel.seconds:.0f} s"
        console.print(escape(line), soft_wrap=True)
    if not state.wheels:
        console.print("  none")


def _print_build_key(console: Console, state: installed.InstallStatus) -> None:
    """Print the installed wheel's cache key, and how a new build's key would differ."""
    if state.origin is None:
        console.print("built with: not known, no wheel here is the installed one", soft_wrap=True)
        return
    key = state.origin.key
    parts = [key.mpi, key.cuda or "no GPUs", f"patches {key.patches}", key.python, key.machine]
    parts += [key.settings] if key.settings else []
    console.print(escape(f"built with: {', '.join(parts)}"), soft_wrap=True)
    for difference in state.differences:
        console.print(f"[yellow]{escape(difference)}[/yellow]", soft_wrap=True)
    if state.differences:
        console.print("to rebuild for this environment: [bold]hpc-dl horovod build[/bold]")


def _table_row(framework: installed.FrameworkState) -> tuple[Any, ...]:
    built = framework.probe.built if framework.probe else {}
    parts = ", ".join(name for name, there in built.items() if there)
    if framework.works:
        word = "[green]works[/green]"
    elif framework.problem:
        word = "[red]does not work[/red]"
    else:
        word = "not built"
    return (
        escape(framework.installed or "-"),
        escape(framework.built_for or "-"),
        parts or "-",
        word,
    )
