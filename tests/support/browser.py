"""Headless Chromium, driven by its DevTools protocol over two pipes, without a network."""

import base64
import fcntl
import json
import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, BinaryIO

from harness.components import require

_OPTIONS = (
    *("--headless", "--no-sandbox", "--disable-gpu", "--disable-dev-shm-usage"),
    *("--disable-background-networking", "--host-resolver-rules=MAP * ~NOTFOUND"),
    *("--remote-debugging-pipe", "--window-size=1300,900"),
)


class Page:
    """A tab."""

    def __init__(self, commands: BinaryIO, answers: BinaryIO):
        self._commands, self._answers = commands, answers
        self._unread, self._number, self._tab = b"", 0, {}
        target = self.call("Target.createTarget", url="about:blank")
        self._tab = self.call("Target.attachToTarget", **target, flatten=True)

    def call(self, method: str, **parameters: Any) -> Any:
        """Call a method of the protocol, and return its result."""
        self._number += 1
        message = {"id": self._number, "method": method, "params": parameters, **self._tab}
        self._commands.write(json.dumps(message).encode() + b"\0")
        self._commands.flush()
        while (answer := self._read()).get("id") != self._number:
            pass
        assert "error" not in answer, answer
        return answer["result"]

    def _read(self) -> Any:
        while b"\0" not in self._unread:
            more = self._answers.read(1 << 20)
            assert more, "Chromium has ended"
            self._unread += more
        text, _, self._unread = self._unread.partition(b"\0")
        return json.loads(text)

    def open(self, address: str) -> None:
        """Load a page."""
        assert "errorText" not in (done := self.call("Page.navigate", url=address)), done
        self.wait_for("document.readyState == 'complete'")

    def evaluate(self, code: str) -> Any:
        """Return the value of some JavaScript."""
        done = self.call("Runtime.evaluate", expression=code, awaitPromise=True, returnByValue=True)
        assert "exceptionDetails" not in done, done
        return done["result"].get("value")

    def wait_for(self, condition: str) -> None:
        """Wait until some JavaScript is true; the test has a timeout."""
        pause = "await new Promise(f => setTimeout(f, 50))"
        self.evaluate(f"(async () => {{ while (!({condition})) {pause} }})()")

    def photograph(self, path: Path) -> None:
        """Write a picture of the window as PNG."""
        path.write_bytes(base64.b64decode(self.call("Page.captureScreenshot")["data"]))


@contextmanager
def chromium(profile: Path) -> Iterator[Page]:
    """Start it with a new profile in this folder."""
    require("chromium")
    (theirs_in, commands), (answers, theirs_out) = os.pipe(), os.pipe()
    # It reads file 3 and writes file 4, so these must not be among the pipes.
    theirs = [fcntl.fcntl(end, fcntl.F_DUPFD, 10) for end in (theirs_in, theirs_out)]
    start = 'exec "$@" 3<&{} 4>&{}'.format(*theirs)
    browser = subprocess.Popen(
        ["bash", "-c", start, "bash", "chromium", *_OPTIONS, f"--user-data-dir={profile}"],
        pass_fds=theirs,
        stdin=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        start_new_session=True,
    )
    for end in (theirs_in, theirs_out, *theirs):
        os.close(end)
    try:
        with open(commands, "wb") as writing, open(answers, "rb", buffering=0) as reading:
            yield Page(writing, reading)
    finally:
        os.killpg(browser.pid, signal.SIGKILL)
        browser.wait()
