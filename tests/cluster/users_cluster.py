"""The Slurm cluster for tests that run commands as ordinary users."""

import json
import shutil
from pathlib import Path

from slurm_cluster import Cluster
from users import Users


class UsersCluster(Cluster):
    """A cluster whose nodes know the users, and let them run Python."""

    def __init__(self, users: Users, rough: int = 1) -> None:
        self.users = users
        (users.folder / "slurm").mkdir()
        (users.folder / "slurm").chmod(0o755)
        super().__init__(users.folder / "slurm", rough)

    def _configure(self) -> None:
        super()._configure()
        for folder in self.folder.glob("tmp-*"):
            folder.chmod(0o1777)

    def _start(self, name: str, *command: str) -> None:
        super()._start(name, *self.users.in_namespace(), *command)

    def run_as(self, user: str, *command: object, code: int = 0) -> str:
        """Run a command on the login node."""
        programs = Path(str(shutil.which("sbatch"))).parent
        with_slurm = ("sh", "-c", f'PATH="$PATH:{programs}"; exec "$@"', "sh", *command)
        configuration = self.environment["SLURM_CONF"]
        return self.users.run(user, *with_slurm, code=code, SLURM_CONF=configuration)

    def status(self, user: str, run: str) -> dict:
        (found,) = json.loads(self.run_as(user, "hpc-dl", "status", "--json", run))
        return found
