"""Activate a job's snapshot in a rank, with the reader of the release that took it."""

import functools
import json
import os
import sys
from collections.abc import Mapping
from pathlib import Path
from types import ModuleType
from typing import Protocol

from hpc_dl.cluster.launcher_env import COMMIT, MIRROR, SNAPSHOT
from hpc_dl.core.retries import retry
from hpc_dl.errors import LaunchError
from hpc_dl.launch.snapshot import manifest


class Reader(Protocol):
    """The part of the reader that all releases have in common."""

    def find_changed(self, path: str) -> str | None:
        """Return the copy of a file that has changed, and otherwise None."""


def load_module(name: str, path: Path, source: bytes) -> ModuleType:
    """Import a module that a snapshot holds, leaving ``sys.path`` as it is."""
    module = sys.modules[name] = ModuleType(name)
    module.__file__, search_path = str(path), list(sys.path)
    try:
        exec(compile(source, path, "exec"), vars(module))
    finally:
        sys.path[:] = search_path
    return module


def activate(reports: bool) -> Reader | None:
    """Install the job's snapshot, if it has one, in this process and its children.

    Args:
        reports: Whether this is the rank that logs the changes to a snapshot of 0.2.0.

    Raises:
        LaunchError: The snapshot is lost or damaged.
    """
    folder = os.environ.get(SNAPSHOT)
    if not folder:
        return None
    try:
        reader = retry(functools.partial(_start_reader, Path(folder), reports), folder)
    except (OSError, SyntaxError, ImportError, AttributeError, ValueError) as error:
        raise LaunchError(
            f"the code snapshot cannot be used ({error}); {manifest.remedy(folder)}"
        ) from None
    if described := getattr(reader, "commit", ""):
        for name, value in _commit_variables(described, getattr(reader, "branch", "")).items():
            os.environ.setdefault(name, value)
    return reader


def _start_reader(folder: Path, reports: bool) -> Reader:
    files = {"hpc_dl_manifest": "hpc_dl_manifest.py", "hpc_dl_reader": "sitecustomize.py"}
    is_oldest = not (folder / files["hpc_dl_manifest"]).exists() and MIRROR not in os.environ
    if is_oldest:  # 0.2.0
        del files["hpc_dl_manifest"]
    elif MIRROR in os.environ:  # 0.3.0
        files = {name: f"{name}.py" for name in ("hpc_dl_mirror", "hpc_dl_reader")}
    elif reports and not (folder / "hpc_dl_check.py").read_bytes():
        raise OSError("hpc_dl_check.py is empty")  # Then nothing has verified the copies.
    for name, file in files.items():
        module = load_module(name, folder / file, (folder / file).read_bytes())
    if is_oldest:
        # It has no record of which copies the job has dropped itself, by writing to their files.
        snapshot = module.Snapshot(str(folder))
        missing = [x for x in snapshot.files if reports and not os.path.exists(snapshot.copy_of(x))]
        if missing:
            print(
                f"hpc-dl: the job reads the current {manifest.name_paths(missing)}: it has written "
                "them, or their copies were purged",
                file=sys.stderr,
            )
    reader: Reader = module.activate(reports)
    return reader


def _commit_variables(described: str, branch: str) -> dict[str, str]:
    """Return the variables that make trackers record the submitted commit instead of HEAD."""
    commit = described.removesuffix("-dirty")
    tags = json.dumps({"mlflow.source.git.commit": commit, "mlflow.source.git.branch": branch})
    return {COMMIT: described, "WANDB_GIT_COMMIT": commit, "MLFLOW_RUN_CONTEXT": tags}


def without_snapshot(environ: Mapping[str, str]) -> dict[str, str]:
    """Return a job's variables without those of its snapshot, for a job that it submits."""
    rest = dict(environ)
    if commit := environ.get(COMMIT, "").removesuffix("-dirty"):
        for name in _commit_variables(commit, ""):
            if commit in rest.get(name, ""):  # Otherwise, the user has set it.
                del rest[name]
    if folder := rest.pop(SNAPSHOT, ""):
        mirror = rest.pop(MIRROR, folder)
        own = (folder, f"{mirror}/.hpc-dl", f"{mirror}/.hpc-dl/bin")
        for name in rest.keys() & {"PATH", "PYTHONPATH"}:
            rest[name] = os.pathsep.join(x for x in rest[name].split(os.pathsep) if x not in own)
    return rest
