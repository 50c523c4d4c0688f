"""Built libraries find others relative to where they are installed, not where they were built."""

import os
import struct
import subprocess
import zipfile
from pathlib import Path

import pytest

from hpc_dl.errors import BuildError
from hpc_dl.horovod_build import build
from hpc_dl.horovod_build.plan import BuildPlan, BuildRequest, plan_build
from hpc_dl.horovod_build.toolchain import Framework, Mpi, Toolchain
from hpc_dl.horovod_build.wheel_cache import Key

pytestmark = [pytest.mark.system, pytest.mark.needs("elftools")]

TORCH = Framework("torch", "2.13.0+cpu", None)
LIBRARY = "horovod/torch/mpi_lib_v2.cpython-311-x86_64-linux-gnu.so"
RPATH, RUNPATH = 15, 29


def library(*paths: str, tag: int = RUNPATH, order: str = "<") -> bytes:
    """Return a minimal shared library: headers, a dynamic section, its strings."""
    strings = b"\0libmpi.so.40\0" + ":".join(paths).encode() + b"\0"
    base, headers = 0x10000, 64 + 2 * 56
    entries = [(1, 1), (5, base + headers + 5 * 16), (10, len(strings))]
    entries += [(tag, 14)] if paths else []
    dynamic = b"".join(struct.pack(f"{order}qQ", *entry) for entry in [*entries, (0, 0)])
    dynamic = dynamic.ljust(5 * 16, b"\0")
    size = headers + len(dynamic) + len(strings)
    ident = b"\x7fELF" + bytes([2, 1 if order == "<" else 2, 1]) + bytes(9)
    header = struct.pack(f"{order}HHIQQQIHHHHHH", 3, 62, 1, 0, 64, 0, 0, 64, 56, 2, 0, 0, 0)
    load = struct.pack(f"{order}IIQQQQQQ", 1, 5, 0, base, base, size, size, 4096)
    spot = struct.pack(f"{order}IIQQQQQQ", 2, 6, headers, base + headers, 0, len(dynamic), 0, 8)
    return ident + header + load + spot + dynamic + strings


@pytest.mark.parametrize("tag", [RPATH, RUNPATH])
@pytest.mark.parametrize("order", ["<", ">"])
@pytest.mark.parametrize("paths", [(), ("$ORIGIN/..",), ("$ORIGIN/..", "/tmp/a b/lib")])
def test_run_paths_are_read(paths: tuple[str, ...], order: str, tag: int) -> None:
    assert build.run_paths(library(*paths, tag=tag, order=order)) == list(paths)


@pytest.mark.parametrize("damage", [b"", b"not a library", library("x")[:100]])
def test_a_damaged_library_is_refused(damage: bytes) -> None:
    with pytest.raises(BuildError, match="library"):
        build.run_paths(damage)


def test_a_truncated_run_path_is_not_overlooked() -> None:
    assert build.run_paths(library("/tmp/lib")[:-4]) != []


@pytest.mark.needs("gcc")
def test_run_paths_of_a_real_library(tmp_path: Path) -> None:
    wanted = ["$ORIGIN/../lib", "/opt/some where/lib"]
    (tmp_path / "a.c").write_text("int f(void) { return 1; }\n")
    command = ["gcc", "-shared", "-fPIC", "-o", "a.so", "a.c"]
    command += [f"-Wl,-rpath,{path}" for path in wanted]
    subprocess.run(command, cwd=tmp_path, check=True, timeout=60)
    assert build.run_paths((tmp_path / "a.so").read_bytes()) == wanted


def wheel(folder: Path, content: bytes) -> Path:
    path = folder / "horovod.whl"
    with zipfile.ZipFile(path, "w") as archive:
        archive.writestr(LIBRARY, content)
    return path


def planned(mpi: Mpi, nccl: Path | None = None) -> BuildPlan:
    key = Key("0.28.1", "a", "cp311", "x86_64", "2", None, "MPI", "none", None)
    return BuildPlan((TORCH,), "none", Toolchain(mpi, None, None, nccl, ()), mpi, key)


OWN = Mpi(Path("/env/bin/mpicxx"), "5", "environment")


@pytest.mark.parametrize(
    "paths", [(), ("$ORIGIN/../../../..", "$ORIGIN/../../nvidia/nccl/lib"), ("$ORIGIN",)]
)
def test_relative_paths_are_accepted(tmp_path: Path, paths: tuple[str, ...]) -> None:
    built = wheel(tmp_path, library(*paths))
    build.check_contents(built, planned(OWN), {}, tmp_path / "log")


@pytest.mark.parametrize("path", ["/tmp/build/lib", "", ".", "lib", "$ORIGINAL/lib"])
def test_a_path_of_the_machine_that_built_it_is_refused(tmp_path: Path, path: str) -> None:
    """Other users could place a library there, and on other machines the path does not exist."""
    built = wheel(tmp_path, library("$ORIGIN/../../../..", path))
    with pytest.raises(BuildError, match="run path") as caught:
        build.check_contents(built, planned(OWN), {}, tmp_path / "log")
    assert repr(path) in str(caught.value)
    assert LIBRARY in str(caught.value)


def test_run_paths_in_ldflags_are_accepted(tmp_path: Path) -> None:
    environ = {"LDFLAGS": "-O1 -Wl,-rpath,/opt/gcc/lib64 -Wl,-rpath=/opt/b"}
    built = wheel(tmp_path, library("$ORIGIN", "/opt/gcc/lib64", "/opt/b"))
    build.check_contents(built, planned(OWN), environ, tmp_path / "log")
    with pytest.raises(BuildError, match="run path"):
        build.check_contents(
            wheel(tmp_path, library("/opt/gcc")), planned(OWN), environ, tmp_path / "log"
        )


@pytest.mark.needs("gcc", "mpirun", "torch")
def test_run_paths_of_the_compiler_are_accepted_and_part_of_the_key(tmp_path: Path) -> None:
    """A GCC from Spack adds the directory of its libstdc++ through a specs file."""
    specs = tmp_path / "specs"
    environ = {**os.environ, "CXX": f"g++ -specs={specs}", "LD_RUN_PATH": "/tmp/lib"}
    plans = []
    for version in (12, 13):
        specs.write_text(f"*link_libgcc:\n+ -rpath /opt/gcc{version}/lib64 -rpath lib\n\n")
        plans.append(plan_build(BuildRequest(tmp_path, "torch", "none"), environ))
    assert plans[0].key != plans[1].key
    log = tmp_path / "log"
    build.check_contents(wheel(tmp_path, library("/opt/gcc13/lib64")), plans[1], environ, log)
    for other in ("/opt/gcc12/lib64", "lib", "/tmp/lib"):
        with pytest.raises(BuildError, match="LDFLAGS"):
            build.check_contents(wheel(tmp_path, library(other)), plans[1], environ, log)


def test_libraries_of_the_site_have_absolute_paths(tmp_path: Path) -> None:
    """They are not installed beside the wheel, and their place is part of the wheel's key."""
    prefix = tmp_path / "site" / "openmpi"
    (prefix / "lib").mkdir(parents=True)
    (prefix / "lib64").mkdir()
    (prefix / "lib" / "libmpi.so.40").touch()
    nccl = tmp_path / "site" / "nccl"
    (nccl / "lib").mkdir(parents=True)
    (nccl / "lib" / "libnccl.so.2").touch()
    chosen = planned(Mpi(prefix / "bin" / "mpicxx", "5", str(prefix)), nccl)
    expected = [str(prefix / "lib"), str(nccl / "lib")]
    assert build.site_paths(chosen) == expected
    assert build.site_paths(planned(OWN)) == []
    paths = build.BuildPaths(tmp_path / "python", ())
    variables = build.build_environment(
        BuildRequest(tmp_path), chosen, paths, {}, tmp_path / "cache"
    )
    assert variables["HPC_DL_RUN_PATHS"] == ";".join(expected)
    built = wheel(tmp_path, library("$ORIGIN", *expected))
    build.check_contents(built, chosen, {}, tmp_path / "log")


def test_libraries_of_the_system_need_no_path(tmp_path: Path) -> None:
    chosen = planned(Mpi(Path("/usr/bin/mpicxx"), "5", "/usr"), Path("/usr"))
    assert build.site_paths(chosen) == []
