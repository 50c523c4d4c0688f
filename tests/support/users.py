"""Run commands as ordinary users, who share one group. This needs root, and changes no account.

Each command gets a mount namespace with the users' names. Python, the checkout and the test's
folder may lie below directories that only root can enter, so those are replaced there with empty
ones, into which just these three are mounted.
"""

import os
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
GROUP = 61000
UIDS = {"alice": 61001, "bob": 61002}


class Users:
    """Alice and Bob, with their homes, a ``project`` of their group, and a public ``shm``."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder.resolve()
        self.folder.chmod(0o755)
        self.project = self._make("project", 0, 0o2775)
        self.shm = self._make("shm", 0, 0o1777)
        accounts = Path("/etc/passwd").read_text()
        for name, uid in UIDS.items():
            accounts += f"{name}:x:{uid}:{GROUP}::{self._make(name, uid, 0o700)}:/bin/sh\n"
        (self.folder / "passwd").write_text(accounts)
        (self.folder / "passwd").chmod(0o644)

    def _make(self, name: str, uid: int, mode: int) -> Path:
        path = self.folder / name
        path.mkdir()
        os.chown(path, uid, GROUP)
        path.chmod(mode)
        return path

    def write(self, name: str, text: str) -> None:
        """Put a file that both may read into the project."""
        (self.project / name).write_text(text)
        (self.project / name).chmod(0o644)

    def in_namespace(self) -> list[str]:
        """Return the prefix that runs a command in the users' view of the file system, as root."""
        unshare = ["unshare", "--mount", "--propagation=private"]
        return [*unshare, sys.executable, "-I", __file__, str(self.folder)]

    def start(
        self, user: str, *command: object, umask: int = 0o022, **variables: str
    ) -> subprocess.Popen[str]:
        """Start a command in the project, with the environment of a new login."""
        environ = {
            "PATH": f"{Path(sys.executable).parent}:/usr/local/bin:/usr/bin:/bin",
            "HOME": str(self.folder / user),
            "USER": user,
            "LANG": "C.UTF-8",
            "COLUMNS": "500",
            **variables,
        }
        become = ["setpriv", f"--reuid={UIDS[user]}", f"--regid={GROUP}", "--clear-groups"]
        login = ["env", "-i", *(f"{name}={value}" for name, value in environ.items())]
        return subprocess.Popen(
            [*self.in_namespace(), *become, *login, "timeout", "-k10", "240", *map(str, command)],
            cwd=self.project,
            umask=umask,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    def run(
        self, user: str, *command: object, code: int = 0, umask: int = 0o022, **variables: str
    ) -> str:
        """Run a command as `start` does, check its exit code, and return its output."""
        with self.start(user, *command, umask=umask, **variables) as process:
            output = process.communicate()[0]
        assert process.returncode == code, f"exit code {process.returncode}: {output}"
        return output

    def readable_with(self, user: str, text: str) -> list[str]:
        """Return the files in which a user can find a text."""
        search = f'grep -rlsF -- "$0" {self.project.name} {self.shm.name}; true'
        return self.run(user, "sh", "-c", f"cd ..; {search}", text).splitlines()


def _mount(*arguments: str | Path) -> None:
    subprocess.run(["mount", "--no-canonicalize", *arguments], check=True, timeout=60)


def _enter(folder: Path, command: list[str]) -> None:
    """Prepare the mount namespace that `Users.in_namespace` has created, and run a command."""
    here = os.getcwd()
    umask = os.umask(0o022)
    parts = [path for path in ROOT.iterdir() if path.is_dir() and not path.is_symlink()]
    needed = sorted({Path(x).resolve() for x in (sys.base_prefix, sys.prefix, folder, *parts)})
    needed.append(Path(sys.base_prefix))  # It may be a symbolic link in a closed directory.
    opened = {path: os.open(path, os.O_PATH) for path in needed}
    for path, descriptor in opened.items():
        closed = [x for x in path.parents if x.exists() and not x.stat().st_mode & 0o001]
        if closed:
            _mount("-t", "tmpfs", "-o", "mode=755", "tmpfs", closed[-1])
        if not path.exists():
            path.mkdir(parents=True)
            _mount("--rbind", f"/proc/{os.getpid()}/fd/{descriptor}", path)
    _mount("--bind", folder / "passwd", "/etc/passwd")
    os.umask(umask)
    os.chdir(here if os.path.exists(here) else folder)
    os.execvp(command[0], command)


if __name__ == "__main__":
    _enter(Path(sys.argv[1]), sys.argv[2:])
