"""Start the processes of one session, and merge what their workers report."""

import dataclasses
import json
import math
import os
import signal
import subprocess
import time
from collections import defaultdict, deque
from collections.abc import Collection, Iterator
from contextlib import nullcontext, suppress
from pathlib import Path

import pytest

from harness import components
from harness.plan import Selection, Session

#: Seconds for which a session may be silent, in addition to the timeout of a running test.
SILENCE = 600.0
#: Seconds for an interrupted session to remove what it has started, such as a Slurm cluster.
CLEANUP = 60.0
#: The environment from before any conftest.py has changed it for its own directory.
_ENVIRON = dict(os.environ)

#: The reports of one test, or the one report of a file that could not be collected.
Result = list[pytest.TestReport | pytest.CollectReport]


def failure(nodeid: str, text: str) -> pytest.TestReport:
    """Return a report for a failure that no worker could report."""
    file, _, name = nodeid.partition("::")
    return pytest.TestReport(nodeid, (file, None, name or file), {}, "failed", text, "call")


def _command(config: pytest.Config, session: Session, folder: Path) -> list[str | Path]:
    options = [str(word) for word in reversed(config.invocation_params.args) if word != "--"]
    for path in config.option.file_or_dir:
        with suppress(ValueError):  # It may come from PYTEST_ADDOPTS.
            options.remove(path)
    command = [*components.ENVIRONMENTS.get(session.environment, components.Environment()).python]
    if ranks := session.configuration.ranks:
        command += [Path(__file__).with_name("launch.py"), str(ranks)]
    else:
        command += ["-m", "pytest"]
    own = [f"--worker={folder}", f"-ocache_dir={folder}/cache", "--continue-on-collection-errors"]
    return [*command, *reversed(options), *own, "--no-summary", *session.args]


def _variables(session: Session) -> dict[str, str]:
    _, comm, backend, device = session.configuration
    variables = {
        "HPC_DL_COMM": comm,
        "KERAS_BACKEND": backend,
        "HPC_DL_TEST_DEVICE": {"cpu": "", "mock": "gpu"}.get(device, device),
    }
    if device == "gpu":  # Tests compare float32 results with the CPU's.
        variables |= {"NVIDIA_TF32_OVERRIDE": "0", "TF_FORCE_GPU_ALLOW_GROWTH": "true"}
    if session.environment.startswith("mock_"):
        variables["MOCK_GPU_EXCLUSIVE"] = "1"
    if session.environment and (path := components.ENVIRONMENTS[session.environment].path):
        paths = [str(path), _ENVIRON.get("PYTHONPATH", "")]
        variables["PYTHONPATH"] = os.pathsep.join(filter(None, paths))
    # Containers often set this. Each process would then compile the package and its tests again.
    inherited = _ENVIRON | {"PYTHONDONTWRITEBYTECODE": ""}
    return inherited | {name: value for name, value in variables.items() if value}


class Process:
    """A pytest that runs the tests of ``session`` that are not ``done``, or ``only`` some."""

    def __init__(
        self,
        config: pytest.Config,
        session: Session,
        selection: Selection,
        folder: Path,
        done: Collection[str],
        only: Collection[str],
    ) -> None:
        self.session = session
        #: The collected tests that have no result yet, in their order.
        self.pending: deque[str] = deque()
        self.has_ended = False
        #: Whether a test ended the process, so that a new one can run the pending tests.
        self.was_ended_by_test = False
        self._config = config
        self._size = session.configuration.ranks or 1
        self._collected: list[list[str]] = []
        self._started: set[str] = set()
        self._reports: dict[str, dict[int, Result]] = defaultdict(lambda: defaultdict(list))
        self._has_failure = False
        self._fault = ""
        self._timeout = math.inf
        self._deadline = time.monotonic() + SILENCE

        order = {
            "configuration": session.configuration,
            "selection": dataclasses.asdict(selection),
            "done": list(done),
            "only": list(only),
            "controller": os.getpid(),
        }
        (folder / "order.json").write_text(json.dumps(order))
        self._events = [(folder / f"events.{rank}").open("w+b") for rank in range(self._size)]
        self._log = folder / "log"
        self._log.touch()
        with nullcontext() if config.option.capture == "no" else self._log.open("wb") as log:
            self._process = subprocess.Popen(
                _command(config, session, folder),
                cwd=config.invocation_params.dir,
                env=_variables(session),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,  # so that it gets one signal at Ctrl-C, and not two
            )

    def interrupt(self) -> None:
        """Ask the processes to clean up and end."""
        with suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGINT)

    def close(self) -> None:
        """Wait for the end, and kill whatever the tests have left behind."""
        try:
            with suppress(subprocess.TimeoutExpired):
                self._process.wait(CLEANUP)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(self._process.pid, signal.SIGKILL)
            self._process.wait()
            for file in self._events:
                file.close()

    def poll(self) -> Iterator[Result]:
        """Yield the new results. A test has passed only when it has on every rank."""
        has_ended = self._process.poll() is not None
        yield from self._read_events()
        while self.pending and self._is_finished(self.pending[0]):
            yield self._take(self.pending[0])
        if not has_ended and time.monotonic() > self._deadline:
            self._fault = "the session hung, and was ended"
        if has_ended or self._fault:
            self.interrupt()
            self.close()
            self.has_ended = True
            yield from self._explain_end()

    def _read_events(self) -> Iterator[Result]:
        for rank, file in enumerate(self._events):
            while (line := file.readline()).endswith(b"\n"):
                kind, value = json.loads(line)
                if kind == "timeout":
                    self._timeout = value
                elif kind == "start":
                    self._started.add(value)
                elif kind == "collected":
                    self._compare_collections(value)
                else:
                    deserialize = self._config.hook.pytest_report_from_serializable
                    report = deserialize(config=self._config, data=value)
                    if isinstance(report.longrepr, list):  # JSON has no tuples.
                        report.longrepr = tuple(report.longrepr)
                    self._has_failure |= report.failed
                    if report.when == "collect":
                        yield [report]
                    else:
                        self._reports[report.nodeid][rank].append(report)
                in_test = not all(map(self._is_finished, self._started))
                self._deadline = time.monotonic() + SILENCE + (self._timeout if in_test else 0)
            file.seek(-len(line), os.SEEK_CUR)

    def _compare_collections(self, tests: list[str]) -> None:
        self._collected.append(tests)
        if tests != self._collected[0]:
            different = sorted(set(tests) ^ set(self._collected[0]))[:4] or "in their order"
            self._fault = f"the ranks collected different tests: {different}"
        elif len(self._collected) == 1:
            self.pending.extend(tests)

    def _is_finished(self, test: str) -> bool:
        by_rank = self._reports[test].values()
        return sum(reports[-1].when == "teardown" for reports in by_rank) == self._size

    def _failures(self, test: str) -> list[tuple[int, pytest.TestReport]]:
        by_rank = self._reports[test].items()
        failed = [(rank, each) for rank, reports in by_rank for each in reports if each.failed]
        return sorted(failed, key=lambda pair: pair[1].stop)

    def _take(self, test: str) -> Result:
        """Return the reports of the first rank that failed or skipped, or else of rank 0."""
        failed = self._failures(test)
        self.pending.remove(test)
        self._started.discard(test)
        by_rank = self._reports.pop(test)
        if not failed or self._size == 1:
            skipped = (each for each in by_rank.values() if any(report.skipped for report in each))
            return next(skipped, by_rank[0])
        (rank, first), *others = failed
        first.location = (*first.location[:2], f"{first.location[2]} on rank {rank}")
        first.sections += [(f"Failure on rank {n}", each.longreprtext) for n, each in others]
        self.was_ended_by_test = True
        return by_rank[rank]

    def _explain_end(self) -> Iterator[Result]:
        """Report the test that has ended the processes, or an end that no test accounts for."""
        for test in [test for test in self.pending if self._failures(test)]:
            self.was_ended_by_test = True
            yield self._take(test)
        if self.was_ended_by_test:
            return
        code = self._process.returncode
        output = self._log.read_text(errors="replace")[-20_000:]
        cause = self._fault or f"the session ended with exit code {code}"
        text = f"{cause}\n\nThe end of {self._log}:\n{output}"
        is_expected = code == 0 or (code == pytest.ExitCode.TESTS_FAILED and self._has_failure)
        is_complete = len(self._collected) == self._size and (
            self._config.option.collectonly or not self.pending
        )
        if self.pending and self.pending[0] in self._started:
            self.was_ended_by_test = True
            yield [failure(self.pending.popleft(), text)]
        elif self._fault or not (is_expected and is_complete):
            yield [failure(self.session.nodeid(self._config), text)]
