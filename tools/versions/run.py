"""Run ``smoke.py`` with the oldest and the newest supported dependencies: ``make test-versions``.

    python tools/versions/run.py [oldest] [newest]

Each gets a virtual environment of about 7 GB below ``.venv``, which is kept for the next run. The
oldest versions are the lower bounds in ``setup.cfg``, so that those stay true.
"""

import configparser
import os
import subprocess
import sys
import tempfile
from pathlib import Path

from packaging.requirements import Requirement

ROOT = Path(__file__).resolve().parents[2]
EXTRAS = ("torch", "tensorflow-cpu", "mpi", "jobs", "lightning", "transformers")
#: The framework to test, and the communicator.
LAUNCHES = [
    *(("torch", "mpi"), ("torch", "torch"), ("trainers", "mpi")),
    *(("keras-torch", "mpi"), ("keras-tensorflow", "mpi")),
]


def lower_bounds():
    """Return requirements for the latest patch of each dependency's minimum version."""
    setup = configparser.ConfigParser()
    setup.read(ROOT / "setup.cfg")
    texts = [setup["options"]["install_requires"]]
    texts += [setup["options.extras_require"][extra] for extra in EXTRAS]
    requirements = [Requirement(line) for text in texts for line in text.splitlines() if line]
    return [
        f"{requirement.name}=={bound.version}.*"
        for requirement in requirements
        if requirement.name != "mpi4py"  # Version 4.0 has no wheels, and needs a compiler.
        if requirement.marker is None or requirement.marker.evaluate()
        for bound in requirement.specifier
        if bound.operator == ">="
    ]


def install(which):
    """Create or update an environment, and return its interpreter."""
    folder = ROOT / ".venv" / "versions" / which
    if not folder.exists():
        subprocess.run([sys.executable, "-m", "venv", folder], check=True)
    python = folder / "bin" / "python"
    wanted = lower_bounds() if which == "oldest" else ["--upgrade", "torch", "keras"]
    pip = [python, "-m", "pip", "--disable-pip-version-check", "install", "-q", "--no-compile"]
    subprocess.run([*pip, "-e", f"{ROOT}[{','.join(EXTRAS)}]", *wanted], check=True, timeout=3600)
    return python


def main(names):
    failed = []
    for which in names or ("oldest", "newest"):
        python = install(which)
        for framework, comm in LAUNCHES:
            print(f"\n== {which}: {framework} over {comm}", flush=True)
            launch = [python, "-m", "hpc_dl.cli", "launch", "-n", "2"]
            script = [Path(__file__).with_name("smoke.py"), framework]
            path = os.pathsep.join([str(python.parent), os.environ["PATH"]])
            variables = {"PATH": path, "HPC_DL_COMM": comm, "PYTHONDONTWRITEBYTECODE": ""}
            with tempfile.TemporaryDirectory() as folder:
                command = [*launch, "--timeout", "900", *script]
                if subprocess.call(command, cwd=folder, env=os.environ | variables):
                    failed.append(f"{which}: {framework} over {comm}")
    print("\n".join(f"failed: {name}" for name in failed) or "\nall launches passed")
    return bool(failed)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
