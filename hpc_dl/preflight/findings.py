"""Collect the preflight's findings, print them, and decide what becomes of the job.

A finding is a *warning*, a *problem* of a node, which is excluded, or an *error* of the job, which
ends it. A problem that most nodes share is an error too: other nodes would have it as well.
"""

import os
from collections.abc import Collection, Iterable, Mapping, Sequence
from pathlib import Path

import click

from hpc_dl.core.text import shortened
from hpc_dl.launch.rank import outcome
from hpc_dl.preflight.nodes import Problems, skippable
from hpc_dl.runs.run_files import EXCLUDED

#: The maximum number of nodes, or of distinct findings, to list in the log.
MAX_NODES_SHOWN = 64
#: The maximum number of nodes to name in one finding.
_MAX_NAMED = 8


class Findings:
    """The findings about a job, each a list of messages by node name.

    Args:
        nodes: The names of the job's nodes.
        ignored: The checks whose findings are dropped.
    """

    def __init__(self, nodes: Collection[str], ignored: Collection[str] = ()):
        self.nodes = nodes
        self._ignored = ignored
        self.warnings: dict[str, list[str]] = {}
        self.problems: dict[str, list[str]] = {}
        self.errors: dict[str, list[str]] = {}
        self.broken: set[str] = set()
        """The nodes with a failed GPU."""
        self._shown: set[str] = set()

    def add_problems(self, problems: Problems, check: str = "") -> None:
        """Add faults of individual nodes."""
        if check not in self._ignored:
            for node, messages in problems.items():
                texts = [skippable(check, text) if check else text for text in messages]
                self.problems.setdefault(node, []).extend(texts)

    def add(
        self, check: str, nodes: Iterable[str], message: str, severe: bool, of_job: bool = False
    ) -> None:
        """Add the result of a check that the user can turn off.

        Args:
            check: The check's name.
            nodes: The nodes to which the message applies.
            message: The fault and its remedy, or an empty string if there is none.
            severe: Whether training must not start.
            of_job: Whether the cause is in the job's settings, even if only some nodes show it.
        """
        if not message or check in self._ignored:
            return
        found = self.warnings
        if severe:
            message = skippable(check, message)
            found = self.errors if of_job else self.problems
        for node in nodes:
            found.setdefault(node, []).append(message)

    @property
    def has_failed(self) -> bool:
        """Whether training must not start on these nodes."""
        return bool(self.problems or self.errors)

    @property
    def ends_job(self) -> bool:
        """Whether other nodes would fail in the same way."""
        count, total = len(self.problems), len(self.nodes)
        # GPUs fail one by one. If all nodes report the same, the driver or the image is at fault.
        is_hardware = set(self.problems) <= self.broken and (count < total or total == 1)
        return bool(self.errors) or (2 * count > total and not is_hardware)

    def show(self) -> None:
        """Print the findings that have not been printed yet, each once for all its nodes."""
        lines = [f"preflight warning: {who}: {text}" for who, text in self._merge(self.warnings)]
        lines += [f"preflight error: {who}: {text}" for who, text in self._merge(self.errors)]
        for who, text in self._merge(self.problems):
            lines.append(
                f"preflight error: {who} {'are' if ' ' in who else 'is'} unhealthy: {text}"
            )
        for line in lines:
            if line not in self._shown:
                self._shown.add(line)
                click.echo(line)

    def _merge(self, found: Mapping[str, Sequence[str]]) -> list[tuple[str, str]]:
        """Return each distinct message, preceded by the nodes that have it."""
        nodes: dict[str, dict[str, None]] = {}
        for node, messages in found.items():
            for message in messages:
                nodes.setdefault(message, {})[node] = None
        return [(self._name(list(who)), text) for text, who in nodes.items()][:MAX_NODES_SHOWN]

    def _name(self, nodes: Sequence[str]) -> str:
        if len(nodes) == len(self.nodes) > 1:
            return f"all {len(nodes)} nodes"
        return shortened(nodes, _MAX_NAMED)

    def conclude(self, path: Path | None) -> int:
        """Print the findings, tell the job's supervisor what to do, and return the exit code.

        Args:
            path: The supervisor's outcome file, or None outside a job from ``hpc-dl submit``.
        """
        self.show()
        if not self.has_failed:
            return 0
        if self.ends_job:
            click.echo("preflight: the fault is not that of a few nodes, so none is excluded")
            if path is not None:
                reason = self._merge(self.errors or self.problems)[0][1]
                path.write_text(f"end the preflight check failed: {' '.join(reason.split())}")
            return 1
        if path is not None:
            with path.with_name(EXCLUDED).open("a") as file:
                file.writelines(f"{node}\n" for node in self.problems)
        verb = "excluding" if path else "run the job without"
        click.echo(f"preflight: {verb} {self._name(list(self.problems))}")
        outcome.write("unfit", path)
        return os.EX_UNAVAILABLE
