"""Run several sessions at a time, and report their results as those of one pytest."""

import os
import signal
import time
from collections import Counter, defaultdict
from contextlib import ExitStack

import pytest

from harness import components
from harness.plan import Selection, Session
from harness.process import Process, Result, failure
from harness.record import Record, record_path

#: A failure on ranks ends them. After this many restarts, the cause is probably a common one.
MAX_RESTARTS = 10


class Controller:
    """The plugin that replaces pytest's collection and test loop."""

    def __init__(self, config: pytest.Config, selection: Selection, sessions: list[Session]):
        self._config, self._selection = config, selection
        option = config.option
        filters = (option.keyword, option.markexpr, option.deselect, getattr(option, "lf", False))
        needs = (option.needing, option.not_needing)
        path = None
        if option.resume and not option.collectonly:
            path = record_path(config, selection, config.args, option.area, needs, filters)
        self._record = Record(config.rootpath, sessions, path)
        self._sees_every_case = selection == Selection("all") and not any(filters + needs)
        self._last_failed = config.cache.get("cache/lastfailed", {}) if filters[-1] else {}
        sessions = [each for each in sessions if self._only(each)] or sessions
        self._waiting = [each for each in sessions if not self._record.is_finished(each)]
        self._running: list[Process] = []
        self._restarts: Counter[int] = Counter()
        #: Results are shown file by file, so that those of concurrent sessions do not mix.
        self._unshown: dict[int, list[Result]] = defaultdict(list)
        self._count = self._record.passed_earlier

    def _only(self, session: Session) -> list[str]:
        """Return the tests of a session that ``--last-failed`` selects."""
        if session.label(session.nodeid(self._config)) in self._last_failed:
            return [str(file.relative_to(self._config.rootpath)) for file in session.files]
        names = (name.removesuffix(session.label("")) for name in self._last_failed)
        return [
            name
            for name in names
            if session.label(name) in self._last_failed
            and self._config.rootpath / name.partition("::")[0] in session.files
        ]

    def pytest_collection(self) -> bool:
        return True

    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        self._terminal = self._config.pluginmanager.get_plugin("terminalreporter")
        # The total is unknown until the last session has collected its tests.
        self._terminal.showfspath = self._terminal._show_progress_info = False
        for number in (signal.SIGTERM, signal.SIGHUP):
            if signal.getsignal(number) is signal.SIG_DFL:
                signal.signal(number, signal.default_int_handler)
        try:
            while (self._waiting or self._running) and not session.shouldfail:
                self._start_sessions()
                for process in list(self._running):
                    self._poll(process)
                time.sleep(0.1)
        finally:
            with ExitStack() as stack:
                for process in self._running:
                    process.interrupt()
                    stack.callback(self._show, process.session)
                    stack.callback(process.close)
            session.testscollected = self._count
        if session.shouldfail:
            raise session.Failed(session.shouldfail)
        if self._sees_every_case and not self._config.option.collectonly:
            text = "skipped in every configuration; declare one in which it runs, or delete it"
            for name in self._record.always_skipped():
                self._config.hook.pytest_runtest_logreport(report=failure(name, text))
        if self._record.path and not session.testsfailed:
            self._record.path.unlink(missing_ok=True)
        return True

    def _start_sessions(self) -> None:
        option = self._config.option
        # One more than there are cores, because tests also wait for disks and clocks.
        most = 16 if self._selection.device == "gpu" else 8
        slots = option.jobs or min(len(os.sched_getaffinity(0)) + 1, most)
        if option.capture == "no":
            slots = 1

        for session in list(self._waiting):
            used = sum(process.session.slots for process in self._running)
            if session.problem:
                self._report_problem(session)
            elif not self._running or (slots > 1 and used + session.slots <= slots):
                folder = self._config._tmp_path_factory.mktemp("s")
                tests = self._record.outcomes(session), self._only(session)
                self._running.append(
                    Process(self._config, session, self._selection, folder, *tests)
                )
            else:
                continue
            self._waiting.remove(session)

    def _report_problem(self, session: Session) -> None:
        reason = components.MISSING + session.problem
        for file in session.files:
            report = failure(str(file.relative_to(self._config.rootpath)), reason)
            if not components.in_ci():
                report.outcome, report.longrepr = "skipped", (str(file), 1, reason)
            self._add(session, [report])
        self._show(session)

    def _poll(self, process: Process) -> None:
        session = process.session
        for result in process.poll():
            # Every rank, and every restart, reports a file that cannot be collected.
            known = self._record.outcome(session, result[0].nodeid)
            if not known or (known != "failed" and result[0].failed):
                self._add(session, result)
        if not process.has_ended:
            return
        self._running.remove(process)
        if self._record.outcome(session, session.nodeid(self._config)):
            self._record.discard(session)
        elif self._config.option.collectonly:
            self._count += len(process.pending)
            self._terminal._numcollected = self._count
            for test in process.pending:
                self._terminal.write_line(session.label(test))
        elif not process.pending:
            self._record.finish(session)
        elif self._restarts[id(session)] < MAX_RESTARTS:
            self._restarts[id(session)] += 1
            self._waiting.insert(0, session)
        else:
            text = f"{len(process.pending)} tests did not run after {MAX_RESTARTS} restarts"
            self._add(session, [failure(session.nodeid(self._config), text)])
        self._show(session)

    def _add(self, session: Session, result: Result) -> None:
        self._count += 1
        self._record.add(session, result)
        unshown = self._unshown[id(session)]
        if unshown and unshown[0][0].fspath != result[0].fspath:
            self._show(session)
        self._unshown[id(session)].append(result)
        if self._config.option.verbose > 0 or any(report.failed for report in result):
            self._show(session)

    def _show(self, session: Session) -> None:
        reports = [report for result in self._unshown.pop(id(session), ()) for report in result]
        has_line = reports and self._config.option.verbose <= 0
        if has_line:
            self._terminal.write(session.label(reports[0].fspath) + " ")
        for report in reports:
            report.nodeid = session.label(report.nodeid)
            if isinstance(report, pytest.CollectReport):
                self._config.hook.pytest_collectreport(report=report)
            else:
                report.location = (*report.location[:2], session.label(report.location[2]))
                self._config.hook.pytest_runtest_logreport(report=report)
        if has_line:
            seconds = sum(getattr(report, "duration", 0.0) for report in reports)
            self._terminal.write(f" {seconds:.1f} s\n", flush=True)

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        record = self._record
        if record.passed_earlier:
            terminalreporter.write_line(
                f"Resumed: {record.passed_earlier} tests had passed earlier, "
                f"{record.passed_on_other_code} of them before the project was last edited.",
                yellow=bool(record.passed_on_other_code),
            )
        if record.path and record.path.exists():
            terminalreporter.write_line(
                f"The same command continues this run. To start over, delete {record.path}"
            )
