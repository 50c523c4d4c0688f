"""The options, markers and hooks of the harness. setup.cfg loads this module."""

import os
import re
from collections.abc import Generator
from pathlib import Path

import pytest

from harness import components, declarations
from harness.controller import Controller
from harness.declarations import BACKENDS, DEVICES, Configuration
from harness.plan import CHOICES, Selection, plan
from harness.worker import Worker

#: The configuration of this process.
CONFIGURATION = pytest.StashKey[Configuration]()
_SELECTION = pytest.StashKey[Selection]()

_MARKERS = (
    "core: runs in `make test`, as a test without a suite does",
    "system: runs in `make test-system`",
    "slow: runs only in `make test-all`",
    "ranks(*sizes, comm, backend, device, suite): runs as one program on that many real ranks",
    "needs(*components): needs these entries of tests/harness/components.py",
    "accelerator: tests with the fixture on_accelerator also run on mock and real GPUs",
    "promise(*quotations): the real job for these promises of README.md or guarantees.md",
)


def positive(text: str) -> int:
    """Parse a number of ranks or jobs."""
    if int(text) < 1:
        raise ValueError(text)
    return int(text)


def sizes(text: str) -> tuple[int, ...]:
    """Parse the value of ``--ranks``."""
    return tuple(map(positive, text.split(",")))


def names(text: str) -> list[str]:
    """Parse a list of components."""
    components.check_names(text.split(","))
    return text.split(",")


def pytest_addoption(parser: pytest.Parser) -> None:
    add = parser.getgroup("hpc_dl", "suites and ranks (see CONTRIBUTING.md)").addoption
    add("--suite", choices=CHOICES, help="Default: core; ci for a directory; every test of a file.")
    add("--area", default="", help="Run only files with this word in their path or requirements.")
    add("--needing", type=names, default=[], help="Run only files that need these components.")
    add("--not-needing", type=names, default=[], help="Leave out files that need any of these.")
    add("--resume", action="store_true", help="Continue the last run of this command.")
    add("--jobs", type=positive, help="Processes at a time. Default: about one for each core.")
    add("--ranks", type=sizes, default=(), help="Use these world sizes, such as 2 or 4,8.")
    add("--comm", default="", help="Use this communicator on the ranks.")
    add("--backend", choices=BACKENDS, default="", help="Run only on this backend of Keras.")
    add("--device", choices=DEVICES, default="", help="Run only on this kind of device.")
    add("--worker", type=Path, help="Internal: the directory of this session.")


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    for line in _MARKERS:
        config.addinivalue_line("markers", line)
    config.stash[CONFIGURATION] = Configuration()
    if config.option.worker:
        worker = Worker(config, config.option.worker)
        config.pluginmanager.register(worker)
        config.stash[CONFIGURATION] = worker.configuration
        config.stash[_SELECTION] = worker.selection


def pytest_sessionstart(session: pytest.Session) -> None:
    """Plan the run, and hand it to the controller unless this process can run it alone."""
    config, option = session.config, session.config.option
    if option.worker or option.showfixtures:
        return
    tests = config.rootpath / "tests"
    named = (config.invocation_params.dir / arg.partition("::")[0] for arg in config.args)
    paths = [Path(os.path.abspath(path)) for path in named]
    if paths == [config.rootpath]:
        config.args, paths = [str(tests)], [tests]
    is_ours = [path.is_relative_to(tests) for path in paths]
    if not any(is_ours):  # doctests, or the tests of an example
        return
    if not all(is_ours):
        raise pytest.UsageError(f"run the paths outside {tests} in a command of their own")

    suite = "ci" if any(path.is_dir() for path in paths) else ""
    if paths == [tests] and not (option.device or option.area):
        suite = "core"
    choices = option.ranks, option.comm, option.backend, option.device
    selection = config.stash[_SELECTION] = Selection(option.suite or suite, *choices)
    if option.device == "gpu" and (problem := components.problem("gpu")):
        raise pytest.UsageError(f"{problem}. `pytest --device=sim` uses the simulator instead.")
    sessions = plan(config, selection, option.area)
    if option.area and not sessions:
        raise pytest.UsageError(
            f"no test is in the area {option.area!r}; name a part of a path or a component, such "
            "as unit/data, checkpoint, keras or slurm"
        )
    match sessions:
        case [one] if one.configuration == Configuration() and not (
            one.environment or one.problem or option.resume or option.suite == "all"
        ):
            config.args = one.args
        case _ if option.usepdb or option.trace:
            raise pytest.UsageError("the debugger needs a single file whose tests use no ranks")
        case _ if {"OMPI_COMM_WORLD_SIZE", "HPC_DL_EXPECTED_SIZE"} & set(os.environ):
            raise pytest.UsageError("pytest starts the ranks itself; run it without a launcher")
        case _:
            config.pluginmanager.register(Controller(config, selection, sessions))


def pytest_report_header(config: pytest.Config) -> list[str]:
    if _SELECTION not in config.stash:
        return []
    suite = config.stash[_SELECTION].suite or "the named tests, including slow ones"
    return [f"suite: {suite} (--suite={'|'.join(CHOICES)})"]


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Keep the tests that are selected for the configuration of this process."""
    if _SELECTION not in config.stash:
        return
    selection, here = config.stash[_SELECTION], config.stash[CONFIGURATION]
    files = {path: declarations.read(path) for path in {item.path for item in items}}
    selected, others = [], []
    for item in items:
        suite, declared = declarations.suite_of(item), declarations.configurations_of(item)
        if any(suite not in files[item.path].configurations.get(each, ()) for each in declared):
            # No run would start a session for this test.
            raise pytest.UsageError(
                f"{item.nodeid}: write its suite and ranks as `pytest.mark.NAME` in its own file"
            )
        is_selected = any(here in selection.configurations(each, suite) for each in declared)
        (selected if is_selected else others).append(item)
    config.hook.pytest_deselected(items=others)
    items[:] = selected


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    for mark in item.iter_markers("needs"):
        if reason := components.problem(*mark.args):
            item.add_marker(pytest.mark.skip(reason=components.MISSING + reason))


def _apply_missing(
    report: pytest.TestReport | pytest.CollectReport, path: Path, suite: str
) -> None:
    """Treat an optional package like any other component, and fail for a missing one in CI."""
    if report.passed or hasattr(report, "wasxfail"):
        return
    # The core suite must pass without the optional packages, but a site may have one framework.
    optional = components.FRAMEWORKS if report.failed and suite == "core" else components.PACKAGES
    text = report.longrepr[2] if report.skipped else report.longreprtext
    # The place of the import shows whether the test or the package wanted it.
    crash = getattr(report.longrepr, "reprcrash", None)
    place = (crash.path, crash.lineno) if crash else (str(path), 1)
    absent = [name for name in re.findall(r"No module named '(\w+)", text) if name in optional]
    if reason := components.problem(*absent, *components.releases_named_in(text)):
        text = components.MISSING + reason
        report.outcome, report.longrepr = "skipped", (*place, text)
    is_required = components.MISSING in text or "could not import" in text
    if report.skipped and is_required and components.in_ci():
        report.outcome, report.longrepr = "failed", text.removeprefix("Skipped: ")


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(
    item: pytest.Item,
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    _apply_missing(report, item.path, declarations.suite_of(item))
    return report


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(
    collector: pytest.Collector,
) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    report = yield
    if not report.passed and isinstance(collector, pytest.Module):
        _apply_missing(report, collector.path, declarations.read(collector.path).suite)
    return report
