"""The results of a run, which are kept on disk under ``--resume`` until the run has passed."""

import hashlib
import json
from collections import defaultdict
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import pytest

from harness import components
from harness.plan import Session
from harness.process import Result

#: A shipped conformance suite skips the checks that do not apply to the class under test.
_CONFORMANCE = "hpc_dl/testing/"


class Entry(NamedTuple):
    """The result of a test in one configuration."""

    nodeid: str
    configuration: str
    #: passed, failed, skipped, excused (a skip that is not the test's fault) or, for a file, done.
    outcome: str
    seconds: float
    file_digest: str
    code_digest: str


def _digest(*paths: Path) -> str:
    contents = b"".join(path.read_bytes() for path in paths if path.is_file())
    return hashlib.sha256(contents).hexdigest()[:12]


def _code_digest(root: Path) -> str:
    folders = ("hpc_dl", "jobs", "slurm", "tests", "docs", "examples")
    files = [*root.glob("*.md"), *(file for name in folders for file in (root / name).rglob("*"))]
    generated = {"__pycache__", "build"}
    return _digest(*sorted(f for f in files if generated.isdisjoint(f.relative_to(root).parts)))


def _outcome(result: Result) -> str:
    if any(report.failed for report in result):
        return "failed"
    for report in result:
        if report.skipped and not hasattr(report, "wasxfail"):
            path, _, reason = report.longrepr
            return "excused" if components.MISSING in reason or _CONFORMANCE in path else "skipped"
    return "passed"


class Record:
    """The results so far, including those in the file ``path`` whose test file is unchanged."""

    def __init__(self, root: Path, sessions: list[Session], path: Path | None) -> None:
        self.path = path
        self._root = root
        self._digests = {file: _digest(file) for session in sessions for file in session.files}
        self._code = _code_digest(root) if path else ""
        self._entries: dict[tuple[str, str], Entry] = {}
        for line in path.read_text().splitlines() if path and path.exists() else ():
            with suppress(ValueError, TypeError):  # A killed run may leave half a line.
                entry = Entry(*json.loads(line))
                # A test that failed or lacked a component gets another attempt. After any edit,
                # files are collected again, because their cases may come from other files.
                is_final = entry.outcome == "passed" or (
                    entry.outcome in ("skipped", "done") and entry.code_digest == self._code
                )
                if is_final and entry.file_digest == self._digest_of(entry.nodeid):
                    self._entries[entry.nodeid, entry.configuration] = entry
                else:
                    self._entries.pop((entry.nodeid, entry.configuration), None)
        passed = [entry for entry in self._entries.values() if entry.outcome == "passed"]
        self.passed_earlier = len(passed)
        self.passed_on_other_code = sum(entry.code_digest != self._code for entry in passed)

    def _digest_of(self, nodeid: str) -> str:
        return self._digests.get(self._root / nodeid.partition("::")[0], "")

    def _add(self, session: Session, nodeid: str, outcome: str, seconds: float = 0.0) -> None:
        name = str(session.configuration)
        entry = Entry(nodeid, name, outcome, seconds, self._digest_of(nodeid), self._code)
        self._entries[nodeid, name] = entry
        if self.path:
            with self.path.open("a") as file:
                file.write("\n" + json.dumps(entry))

    def add(self, session: Session, result: Result) -> None:
        """Record the result of a test."""
        seconds = sum(getattr(report, "duration", 0.0) for report in result)
        self._add(session, result[0].nodeid, _outcome(result), round(seconds, 2))

    def outcome(self, session: Session, nodeid: str) -> str:
        """Return the outcome of a test, or "" if it has none yet."""
        entry = self._entries.get((nodeid, str(session.configuration)))
        return entry.outcome if entry else ""

    def outcomes(self, session: Session) -> dict[str, str]:
        """Return the outcome of each test of a session that has one."""
        name = str(session.configuration)
        files = {str(file.relative_to(self._root)) for file in session.files}
        return {
            nodeid: entry.outcome
            for (nodeid, configuration), entry in self._entries.items()
            if configuration == name and nodeid.partition("::")[0] in files
        }

    def _ends(self, session: Session) -> list[str]:
        return [f"{file.relative_to(self._root)}::" for file in session.files]

    def finish(self, session: Session) -> None:
        """Record that a session need not start again, unless a test deserves another attempt."""
        if not {"failed", "excused"} & set(self.outcomes(session).values()):
            for end in self._ends(session):
                self._add(session, end, "done")

    def discard(self, session: Session) -> None:
        """Make a resumed run repeat a session that failed as a whole, for example at its exit."""
        for nodeid in self.outcomes(session):
            self._add(session, nodeid, "failed")

    def is_finished(self, session: Session) -> bool:
        """Return whether an earlier run has finished all files of a session."""
        return all(self.outcome(session, end) for end in self._ends(session))

    def always_skipped(self) -> list[str]:
        """Return the tests and files that were skipped in all of their cases and configurations."""
        outcomes = defaultdict(set)
        for entry in self._entries.values():
            if entry.outcome != "done":
                outcomes[entry.nodeid.partition("[")[0]].add(entry.outcome)
        collected = {name.partition("::")[0] for name in outcomes if "::" in name}
        return [
            name
            for name, found in outcomes.items()
            if found == {"skipped"} and name not in collected
        ]


def record_path(config: pytest.Config, *selection: object) -> Path:
    """Return the file for the results of runs that select the same tests."""
    name = hashlib.sha256(repr(selection).encode()).hexdigest()[:12]
    return config.cache.mkdir("resume") / f"{name}.jsonl"
