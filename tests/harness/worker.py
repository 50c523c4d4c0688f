"""The plugin in each process of a session, which reports to the controller through a file."""

import json
import os
import time
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from harness.declarations import Configuration
from harness.plan import Selection

if TYPE_CHECKING:
    from pytest_timeout import Settings

#: Seconds that the other ranks get to report a failure of their own before the job ends.
GRACE = 1.0


class Worker:
    """Read the order in ``folder``, and append a line of JSON for each event to a file there."""

    def __init__(self, config: pytest.Config, folder: Path) -> None:
        order = json.loads((folder / "order.json").read_text())
        self.configuration = Configuration(*order["configuration"])
        self.selection = Selection(**order["selection"])
        self._done = set(order["done"])
        self._only = set(order["only"])
        self._controller = order["controller"]
        self._rank = int(os.environ["RANK"]) if self.configuration.ranks else 0
        self._config = config
        # Opened now, because tests inject faults into `open`.
        self._events = (folder / f"events.{self._rank}").open("ab", buffering=0)
        config.add_cleanup(self._events.close)
        config.option.basetemp = str(folder / f"r{self._rank}")
        # These apply to the whole run, and so to the controller.
        config.option.xmlpath, config.option.maxfail, config.option.lf = None, 0, False

    def _send(self, kind: str, value: object) -> None:
        self._events.write(json.dumps([kind, value], default=repr).encode() + b"\n")

    def _send_report(self, report: pytest.TestReport | pytest.CollectReport) -> None:
        serialize = self._config.hook.pytest_report_to_serializable
        self._send("report", serialize(config=self._config, report=report))

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        items[:] = [
            item
            for item in items
            if item.nodeid not in self._done
            and (not self._only or self._only & {node.nodeid for node in item.listchain()})
        ]

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if not report.passed:
            self._send_report(report)

    def pytest_collection_finish(self, session: pytest.Session) -> None:
        self._send("collected", [item.nodeid for item in session.items])

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED:
            # Otherwise mpirun would end the other ranks before they have reported.
            session.exitstatus = pytest.ExitCode.OK

    def pytest_timeout_set_timer(self, settings: "Settings") -> None:
        self._send("timeout", settings.timeout)

    def pytest_runtest_logstart(self, nodeid: str) -> None:
        if not os.path.exists(f"/proc/{self._controller}"):
            pytest.exit("the controller was killed")
        self._send("start", nodeid)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._send_report(report)
        if report.failed and self.configuration.ranks > 1:
            # The other ranks would wait in a collective that this one never calls.
            from hpc_dl.comm.abort import end_job

            time.sleep(GRACE)
            end_job(1)
