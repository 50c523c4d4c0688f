"""Compile the simulator's C++ sources once, and cache the library."""

import fcntl
import hashlib
import importlib.util
import os
import shutil
import subprocess
import sysconfig
from pathlib import Path

SOURCES = Path(__file__).parent / "csrc"
FLAGS = ("-std=c++20", "-O0", "-shared", "-fPIC", "-fvisibility=hidden")


def library() -> Path:
    """Return the library for these sources and the installed torch, building it if needed.

    Any number of processes may call this at once: one builds while the others wait.
    """
    torch = Path(importlib.util.find_spec("torch").origin).parent
    key = hashlib.sha256(repr((FLAGS, str(torch), sysconfig.get_config_var("SOABI"))).encode())
    for path in (torch / "version.py", *sorted(SOURCES.iterdir())):
        key.update(path.read_bytes())
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "hpc_dl-simulator"
    target = cache / f"{key.hexdigest()[:16]}.so"
    if not target.exists():
        cache.mkdir(parents=True, exist_ok=True)
        with target.with_suffix(".lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if not target.exists():
                _compile(torch, target.with_suffix(".partial"))
                target.with_suffix(".partial").replace(target)
    return target


def _compile(torch: Path, output: Path) -> None:
    compiler = os.environ.get("CXX", "g++")
    if shutil.which(compiler) is None:
        raise RuntimeError(
            f"the simulated accelerator needs a C++20 compiler, but {compiler} was not found; "
            "install g++ 11 or newer, or set CXX"
        )
    command = [
        *(compiler, *FLAGS, SOURCES / "simulator.cpp", "-o", output),
        *("-isystem", torch / "include", "-isystem", sysconfig.get_paths()["include"]),
        *(f"-L{torch / 'lib'}", f"-Wl,-rpath,{torch / 'lib'}", "-lc10", "-ltorch_cpu"),
        "-ltorch_python",
    ]
    done = subprocess.run(command, capture_output=True, text=True, timeout=900, check=False)
    if done.returncode:
        raise RuntimeError(f"the simulated accelerator does not compile:\n{done.stderr}")


if __name__ == "__main__":
    print(library())
