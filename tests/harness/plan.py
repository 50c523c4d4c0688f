"""Select tests by their markers, and group their files into sessions."""

import os
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from harness import components, declarations, durations
from harness.declarations import SUITES, Configuration, Declared

#: The values of ``--suite``.
CHOICES = {**{name: (name,) for name in SUITES}, "ci": ("core", "system"), "all": SUITES}
#: Each session imports the frameworks again, but a long one leaves the other cores idle at the end.
FILES_PER_SESSION = 14
#: A machine with a GPU has many cores, and a failure there costs a restart of CUDA and NCCL.
FILES_PER_GPU_SESSION = 4
#: Seconds that are assumed for a file which is not in the table of durations.
UNMEASURED_SECONDS = 10.0


@dataclass(frozen=True)
class Selection:
    """The options that select tests. Without a suite, all tests are selected."""

    suite: str = ""
    ranks: tuple[int, ...] = ()
    comm: str = ""
    backend: str = ""
    device: str = ""

    def configurations(self, declared: Declared, suite: str) -> list[Configuration]:
        """Return the configurations that one declaration gives a test of ``suite`` in this run."""
        each, first_suite = declared
        if self.backend not in ("", each.backend) or self.device not in ("", each.device):
            return []
        if each.device == "gpu" and not self.device:
            return []
        if self.device not in ("", "cpu"):  # Whoever names an accelerator wants it in any suite.
            first_suite = "core"
        if self.suite:
            if declarations.latest(suite, first_suite) not in CHOICES[self.suite]:
                return []
        elif first_suite == "slow":
            return []
        if not each.ranks:
            return [] if self.ranks or self.comm else [each]
        sizes = self.ranks or (each.ranks,)
        return [each._replace(ranks=size, comm=self.comm or each.comm) for size in sizes]


@dataclass
class Session:
    """Test files that share their processes."""

    configuration: Configuration
    #: A key of ``components.ENVIRONMENTS``, or "" for the environment of this process.
    environment: str
    uses_slurm: bool
    #: What to install if the session cannot start.
    problem: str
    #: Absolute paths, each with any ``::name`` from the command line.
    args: list[str] = field(default_factory=list)

    @property
    def files(self) -> list[Path]:
        """The files of ``args``."""
        return list(dict.fromkeys(Path(arg.partition("::")[0]) for arg in self.args))

    @property
    def slots(self) -> int:
        """The share of the machine that this session takes. Tests on Slurm mostly wait."""
        if self.uses_slurm:
            return 0
        return 2 if self.configuration.ranks > 1 else 1

    def nodeid(self, config: pytest.Config) -> str:
        """Return the ID under which a failure of the session as a whole is reported."""
        return f"{self.files[0].relative_to(config.rootpath)}::session"

    def label(self, nodeid: str) -> str:
        """Return the name under which a test or file of this session is reported."""
        return f"{nodeid} [{self.configuration}]" if str(self.configuration) else nodeid


def _files(config: pytest.Config) -> Iterator[tuple[Path, str]]:
    """Yield each file of the command line, with the ``::name`` that follows it."""
    for arg in config.args:
        name, colons, test = arg.partition("::")
        path = Path(os.path.abspath(config.invocation_params.dir / name))
        if not path.exists():
            raise pytest.UsageError(f"file or directory not found: {arg}")
        if path.is_file():
            yield path, colons + test
            continue
        for file in sorted(path.rglob("test_*.py")):
            below = (file, *(parent for parent in file.parents if path in parent.parents))
            ignore = config.hook.pytest_ignore_collect
            if not any(ignore(collection_path=each, config=config) for each in below):
                yield file, ""


def _is_wanted(needs: set[str], config: pytest.Config) -> bool:
    """Return whether ``--needing`` and ``--not-needing`` select a file with these components."""
    return needs.issuperset(config.option.needing) and needs.isdisjoint(config.option.not_needing)


def plan(config: pytest.Config, selection: Selection, area: str) -> list[Session]:
    """Return the sessions of a run, in the order in which they should start."""
    groups: dict[tuple[Configuration, str, bool, str, str], list[str]] = defaultdict(list)
    for path, test in dict.fromkeys(_files(config)):
        marks = declarations.read(path)
        name = Path(os.path.relpath(path, config.rootpath))
        wanted = {
            each
            for declared, suites in marks.configurations.items()
            for suite in suites
            for each in selection.configurations(declared, suite)
        }
        if area not in " ".join([str(name), *marks.needs]):
            continue
        for each in sorted(wanted):
            needs = [*marks.needs, *each.needs]
            if not _is_wanted(set(needs), config):
                continue
            environment = next((need for need in needs if need in components.ENVIRONMENTS), "")
            # The conftest.py of a directory changes its process, but ranks are costly to start.
            directory = "" if each.ranks else "/".join(name.parent.parts[:2])
            key = (each, environment, "slurm" in needs, components.problem(*needs), directory)
            groups[key].append(f"{path}{test}")

    sessions = []
    for (each, environment, uses_slurm, problem, _), args in groups.items():
        # The files on Slurm share one cluster.
        size = len(args) if each.ranks or uses_slurm else FILES_PER_SESSION
        if each.device == "gpu":
            size = FILES_PER_GPU_SESSION if each.ranks else 1
        sessions += [
            Session(each, environment, uses_slurm, problem, args[start : start + size])
            for start in range(0, len(args), size)
        ]
    table = durations.read()
    suites = CHOICES[selection.suite or "all"]

    def seconds(session: Session) -> float:
        total = 0.0
        for file in session.files:
            name = session.label(os.path.relpath(file, config.rootpath))
            measured = [table[suite, name] for suite in suites if (suite, name) in table]
            total += sum(measured) if measured else UNMEASURED_SECONDS
        return total

    # A long session that started late would leave the other cores idle at the end. Those that take
    # two slots come first, because the others would fill each slot as soon as it is free.
    return sorted(sessions, key=lambda each: (not each.uses_slurm, -each.slots, -seconds(each)))
