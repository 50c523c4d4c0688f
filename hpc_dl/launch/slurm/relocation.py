"""Continue a run wherever its directory is, after it or its project was moved or copied.

The project lies relative to the run as it did at the submission. Every stored path that leads into
the former place of either is redirected, so that a copy never touches its original.
"""

import os
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

from hpc_dl.errors import OptionError
from hpc_dl.launch.slurm.record import Record
from hpc_dl.launch.snapshot.selection import project_root
from hpc_dl.runs.identity import CONTINUE_FROM, is_copy, named_path

#: The files through which a supervisor or a command would act on the original's running job.
LIVE_STATE = ("slurm/owner", "slurm/grow", "slurm/staging/socket", "health/coordinator.json")
#: The settings that may hold paths.
_PATHS = (
    *("environment", "activate", "setup", "image", "mounts", "stage_data"),
    *("sbatch_args", "launch_args", "container_args"),
)


def original(run: Path, saved: Record) -> Path | None:
    """Return the run of which this one is a copy, and whose jobs its record still lists."""
    former = Path(saved.run)
    return former if saved.run and is_copy(run, former, saved.run_id) else None


class Move(NamedTuple):
    """Redirects the paths that lead into the former places of a run and its project."""

    places: Mapping[str, str]
    """The present place of each directory. The new directories stand for themselves."""
    folder: str
    """The former working directory, from which relative paths start."""

    def describe(self) -> str:
        """Name the new directories and those that they replace."""
        pairs = (f"{new} instead of {old}" for old, new in self.places.items() if old != new)
        return " and ".join(pairs)

    def path(self, path: str) -> str:
        """Redirect an absolute path, unless it is in a Python environment that was not copied."""
        inside: list[str] = []
        for folder in map(str, (Path(path), *Path(path).parents)):
            if folder in self.places:
                new = self.places[folder] + path[len(folder) :]
                marks = (f"{x}/{name}" for x in inside for name in ("pyvenv.cfg", "conda-meta"))
                return path if not os.path.exists(new) and any(map(os.path.exists, marks)) else new
            inside.append(folder)
        return path

    def values(self, value: Any) -> Any:
        """Redirect the paths in a string, or in a list of arguments or a dict of variables."""
        if isinstance(value, dict):
            return {key: x if key == CONTINUE_FROM else self.values(x) for key, x in value.items()}
        if isinstance(value, list | tuple):
            return tuple(map(self.values, value))
        if not value:
            return value
        # Absolute paths may be part of a search path, a mount or a shell command.
        places = "|".join(map(re.escape, sorted(self.places, key=len, reverse=True)))
        pattern = rf"""(?<![\w.~}})-])({places})(/[^\s:,;'"]*|(?![^\s:,;'")]))"""
        if re.search(pattern, value):
            return re.sub(pattern, lambda found: self.path(found[0]), value)
        path = named_path(value)
        real = os.path.realpath(os.path.join(self.folder, path))
        target, folder = self.path(real), self.path(self.folder)
        if not path or target == real or _is_same(target, os.path.join(folder, path)):
            return value
        if not os.path.isabs(path):
            target = target.removeprefix(folder + os.sep)
        return value.removesuffix(path) + target + os.sep * path.endswith(os.sep)

    def record(self, saved: Record, run: Path) -> Record:
        """Return a submission with its paths redirected."""
        for task in saved.tasks:
            if names := [name for name, value in task.items() if self.values(value) != value]:
                raise OptionError(
                    f"the values of {names[0]} in the grid of {run} are paths into its former "
                    "place, and cannot change, because they identify the tasks; resume the sweep "
                    f"as {saved.run}"
                )
        start = 2 if saved.command[0] == "-m" else 0
        return replace(
            saved,
            command=(*saved.command[:start], *self.values(saved.command[start:])),
            settings={k: self.values(x) if k in _PATHS else x for k, x in saved.settings.items()},
            template=self.path(saved.template),
            folder=self.path(saved.folder),
            python=self.path(saved.python),
            run=os.path.abspath(run),
        )

    def check(self, words: Iterable[str], subject: str, then: str) -> None:
        """Refuse the words of a shell script, which cannot be redirected, if they would need it.

        Args:
            words: Lines or arguments.
            subject: The name of the script, for the error.
            then: The command that continues the run after the script has been corrected.
        """
        if any(os.sep in word and self.values(word) != word for word in words):
            raise OptionError(
                f"{subject} still leads to the former place of the run or its project; change its "
                f"absolute and relative paths to have {self.describe()}, and run `{then}`"
            )

    def check_script(self, text: str, subject: str, then: str) -> None:
        """Apply `check` to the text of a shell script, apart from its comments."""
        text = re.sub(r"(^|\s)#(?!SBATCH).*", "", text, flags=re.MULTILINE)
        self.check([*text.splitlines(), *re.split(r"""[\s;'"]+""", text)], subject, then)


def find_move(run: Path, saved: Record, *programs: str) -> Move | None:
    """Return how a run and its project have moved since the last submission, if they have.

    Args:
        run: The run directory.
        saved: Its submission.
        programs: The files that the job runs in addition to those of its command.

    Raises:
        OptionError: The project is nowhere to be found.
    """
    if not saved.run:  # Its job script names no place.
        return None
    run = Path(os.path.abspath(run))
    old = saved.folder
    former = os.path.abspath(saved.run)
    names = _programs(saved, programs)
    new = os.path.realpath(_find_project(run, former, old, names))
    places = {}
    if new != old:
        # The working directory may lie below the top of what has moved.
        tops = [os.path.commonpath([new, os.path.abspath(f"{new}/{name}")]) for name in names]
        for top in sorted([new, str(project_root(Path(new)) or new), *tops], key=len):
            if old.endswith(tail := new.removeprefix(top)):
                places = {top: top, old.removesuffix(tail): top}
                break
    if not _is_same(former, run):
        real = os.path.realpath(run)
        places |= dict.fromkeys([real, former, os.path.realpath(former)], real)
    return Move(places, old) if places else None


def _programs(saved: Record, more: Sequence[str]) -> list[str]:
    """Return the scripts and modules of a job, relative to its working directory."""
    words = [saved.command[0], *more, *(x for x in saved.command if x.endswith(".py"))]
    if "-m" in saved.command[:-1]:
        package = saved.command[saved.command.index("-m") + 1].partition(".")[0]
        words += [f"{package}.py", package]
    relative = (word.removeprefix(saved.folder + os.sep) for word in words)
    return [word for word in relative if word and not os.path.isabs(word)]


def _find_project(run: Path, former: str, folder: str, programs: Sequence[str]) -> str:
    """Return the working directory of a run that was in ``former`` and worked in ``folder``.

    A run may have moved without its project, so a place counts only if it holds the job's code.
    """
    if _is_same(former, run) and os.path.isdir(folder):
        return folder
    if not Path(former).is_relative_to(folder):  # $PWD may have named the project by a link.
        former = os.path.realpath(former)
    top = os.path.commonpath([former, folder])
    relative = os.path.abspath(run / os.path.relpath(folder, former))
    # The run may also have gone to another depth, such as from runs/ to runs/old/.
    first = os.path.relpath(former, top).partition(os.sep)[0]
    tops = [x.parent for x in run.parents if x.name == first]
    above = [os.path.abspath(x / os.path.relpath(folder, top)) for x in tops]
    # Nothing but the user's directory tells where a project has gone without its run.
    last = folder if os.path.isdir(folder) else os.getcwd()
    for place in (relative, *above, last):
        if any(os.path.exists(os.path.join(place, name)) for name in programs):
            return place
    # The code is installed, or only the snapshot has it.
    if str(run).endswith(former.removeprefix(top)) and os.path.isdir(relative):
        return relative
    if last != folder:
        raise OptionError(
            f"the project of {run}, {folder}, no longer exists; link that path to its new place "
            "with `ln -s`"
        )
    return folder


def _is_same(one: str | Path, other: str | Path) -> bool:
    """Return whether two paths name one file, as links and mounts may make them."""
    if os.path.exists(one) and os.path.exists(other):
        return os.path.samefile(one, other)
    return os.path.realpath(one) == os.path.realpath(other)
