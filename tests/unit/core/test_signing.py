"""The job's key, its file, and the signatures of pickles and handshakes."""

import os
import pickle
import re
import socket
import subprocess
import sys
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import numpy as np
import pytest
from launcher_variables import LAUNCHER_VARIABLES

from hpc_dl import world
from hpc_dl.cluster import signing
from hpc_dl.cluster.key_file import SECRET_FILE, find_key
from hpc_dl.cluster.launcher_env import (
    EXPECTED_SIZE,
    LAUNCH_SECRET,
    ROSTER_SECRET,
    SUPERVISOR_SECRET,
)
from hpc_dl.cluster.signing import dumps, job_key, loads
from hpc_dl.comm.tcp.member import Member
from hpc_dl.comm.tcp.roster import Peer, Roster
from hpc_dl.core import connection
from hpc_dl.errors import HpcDlError, OptionError
from hpc_dl.launch.driver.request import Request, plan_job

ROOT = Path(__file__).parents[3]


@pytest.fixture(autouse=True)
def _outside_a_job(monkeypatch, tmp_path):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setattr(signing, "_adopted", None)
    of_slurm = [name for name in os.environ if name.startswith("SLURM_")]
    keys = (LAUNCH_SECRET, SUPERVISOR_SECRET, ROSTER_SECRET, SECRET_FILE)
    for name in (*keys, *LAUNCHER_VARIABLES, *of_slurm):
        monkeypatch.delenv(name, raising=False)


@pytest.fixture
def path(tmp_path, monkeypatch):
    path = tmp_path / "key"
    path.touch(0o600)
    path.write_bytes(os.urandom(32))
    monkeypatch.setenv(SECRET_FILE, str(path))
    return path


def test_a_message_with_a_wrong_signature_is_never_unpickled(monkeypatch):
    signing.adopt_key(b"this job", 2)
    value = Counter("aab")
    signed = bytes(dumps(value))
    assert loads(signed) == value
    flipped = [signed[:n] + bytes([signed[n] ^ 1]) + signed[n + 1 :] for n in range(len(signed))]
    loaded = []
    for wrong in (b"", pickle.dumps(value), dumps(value, key=b"other"), signed[:-1], *flipped):
        with pytest.raises(HpcDlError, match="not signed with this job's key"):
            loads(wrong, loaded.append)
    assert not loaded


def test_a_job_without_a_key_sends_plain_pickles():
    assert job_key() == b""
    assert bytes(dumps([1])) == pickle.dumps([1])
    assert loads(pickle.dumps([1])) == [1]


def test_each_launch_draws_a_key_and_inherits_none(tmp_path):
    (tmp_path / "train.py").touch()
    request = Request(str(tmp_path / "train.py"))
    jobs = [plan_job(request, None, {LAUNCH_SECRET: "outer"}) for _ in range(2)]
    assert len({"outer", *(job.environment[LAUNCH_SECRET] for job in jobs)}) == 3


def test_the_launchers_key_precedes_the_file(path, monkeypatch):
    from_file = find_key(2)
    monkeypatch.setenv(LAUNCH_SECRET, "drawn")
    monkeypatch.setenv(EXPECTED_SIZE, "2")
    assert b"" != from_file != find_key(2) == job_key(2)


@pytest.mark.parametrize(
    ("spoil", "problem"),
    [
        (lambda path: path.chmod(0o640), "mode 640"),
        (lambda path: path.chmod(0o604), "mode 604"),
        (lambda path: path.chmod(0o620), "mode 620"),
        (lambda path: path.write_text("\n"), "fewer than 16 bytes"),
        (lambda path: (path.unlink(), path.mkdir(0o700)), "directory"),
        (lambda path: (path.unlink(), os.mkfifo(path, 0o600)), "not a regular file"),
    ],
)
def test_a_key_file_that_is_not_a_private_secret_is_refused(path, spoil, problem):
    spoil(path)
    with pytest.raises(OptionError, match=f"{path}.*{problem}.*{SECRET_FILE}=none"):
        find_key(2)


def test_the_key_file_of_another_user_is_refused(path, monkeypatch):
    if os.geteuid() == 0:
        os.chown(path, 12345, -1)
    else:
        monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
    with pytest.raises(OptionError, match="another user"):
        find_key(2)


def test_ranks_that_start_at_once_create_one_private_file_in_the_home(tmp_path):
    with ThreadPoolExecutor(16) as threads:
        (key,) = set(threads.map(find_key, [16] * 16))
    assert len(key) == 32
    (file,) = tmp_path.iterdir()
    assert (file.name, file.stat().st_mode & 0o777) == (".hpc_dl_key", 0o600)


def test_only_one_rank_or_an_opt_out_needs_no_file(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path / "missing"))
    assert find_key(1) == b""
    with pytest.raises(OptionError, match=f"cannot be created.*{SECRET_FILE} to .*=none"):
        find_key(2)
    monkeypatch.setenv(SECRET_FILE, "none")
    assert find_key(2) == b""
    assert not any(tmp_path.iterdir())


def by_srun(tasks):
    return {"SLURM_PROCID": 0, "SLURM_STEP_NUM_TASKS": tasks}


def by_torchrun(agents):
    return {"RANK": 0, "WORLD_SIZE": 8, "TORCHELASTIC_RESTART_COUNT": 0, "GROUP_WORLD_SIZE": agents}


def by_mpirun(size):
    return {"OMPI_COMM_WORLD_RANK": 0, "OMPI_COMM_WORLD_SIZE": size}


RESTARTS = {"TORCHELASTIC_MAX_RESTARTS": 3}
#: Ways to start a world of 8: the variables, and whether the supervisor's key and the IDs count.
STARTS = {
    "srun": (by_srun(8), True, True),
    "srun with PMI": (by_srun(8) | {"PMI_RANK": 0, "PMI_SIZE": 8}, True, True),
    "srun torchrun": (by_srun(2) | by_torchrun(2), True, True),
    # After a restart, an agent of another step may have replaced one of these.
    "srun torchrun --max-restarts": (by_srun(2) | by_torchrun(2) | RESTARTS, False, False),
    "one agent with restarts": (by_torchrun(1) | RESTARTS, True, True),
    "one agent": (by_torchrun(1), True, True),
    "mpirun": (by_mpirun(8), True, False),
    "mpirun, whose daemons are a step of 8": (by_mpirun(8) | by_srun(8), True, False),
    "an srun for each agent": (by_srun(1) | by_torchrun(2), False, False),
    "an srun for each node": (by_srun(4), False, False),
    "an mpirun for each node": (by_mpirun(4), False, False),
    "agents over ssh": (by_torchrun(2), False, False),
    "by hand": ({"RANK": 0, "WORLD_SIZE": 8, "LOCAL_WORLD_SIZE": 8}, False, False),
    "no launcher": ({}, False, False),
}


@pytest.mark.parametrize("start", STARTS)
def test_only_what_all_ranks_must_share_enters_the_key(path, monkeypatch, start):
    variables, has_drawn_key, has_ids = STARTS[start]
    for name, value in variables.items():
        monkeypatch.setenv(name, str(value))
    keys = set()
    for job, step in (("7", "0"), ("7", "0"), ("7", "1"), ("8", "0")):
        monkeypatch.setenv("SLURM_JOB_ID", job)
        monkeypatch.setenv("SLURM_STEP_ID", step)
        keys.add(find_key(8))
    assert len(keys) == (3 if has_ids else 1)
    monkeypatch.setenv(SUPERVISOR_SECRET, "drawn")
    assert (find_key(8) not in keys) == has_drawn_key


def test_the_key_of_a_launch_is_not_that_of_a_larger_world(monkeypatch):
    monkeypatch.setenv(LAUNCH_SECRET, "drawn")
    monkeypatch.setenv(EXPECTED_SIZE, "4")
    monkeypatch.setenv(SECRET_FILE, "none")
    signing.adopt_key(find_key(4), 4)
    assert job_key() != b"" == find_key(8)
    signing.adopt_key(find_key(8), 8)
    assert bytes(dumps([1])) == pickle.dumps([1])


def test_a_script_may_remove_the_variables_after_init(monkeypatch):
    monkeypatch.setenv(ROSTER_SECRET, "drawn")
    world.init_framework("serial")
    try:
        sent = dumps([1])
        monkeypatch.delenv(ROSTER_SECRET)
        assert dumps([1]) == sent != pickle.dumps([1])
    finally:
        world.shutdown()


@contextmanager
def forwarding(source, port):
    """Forward one connection from an address to a port of 127.0.0.1, and yield that address."""

    def copy(source, dest):
        with suppress(OSError):
            while data := source.recv(64):
                dest.sendall(data)
        connection.shut_down(dest)

    def forward():
        with relay.accept()[0] as near, socket.create_connection(("127.0.0.1", port)) as far:
            threading.Thread(target=copy, args=(near, far), daemon=True).start()
            copy(far, near)

    with socket.create_server(source) as relay:
        threading.Thread(target=forward, daemon=True).start()
        yield relay.getsockname()


def test_a_handshake_holds_only_for_the_listener_that_was_called():
    served = threading.Semaphore(0)
    listener = connection.AuthenticatedListener("127.0.0.1", "secret", lambda _: served.release())
    with (
        forwarding(("127.0.0.1", 0), listener.port) as address,
        pytest.raises(ConnectionError, match="forwarded"),
    ):
        connection.connect(*address, b"secret")
    assert not served.acquire(blocking=False)
    with connection.connect("127.0.0.1", listener.port, b"secret"):
        assert served.acquire(timeout=60)
    listener.close()


@pytest.mark.parametrize("change", ["host", "port", "node"])
def test_a_member_is_reached_through_nat_but_not_in_place_of_another(change):
    """The roster advertises the address at which it sees a member, such as a cloud's public one."""
    with closing(Roster(1)) as roster:
        member = Member(roster.address, roster.secret, 0, lambda reason: None, node="n0")
        own = member.connections.peers[0]
        source = ("127.77.0.1", 0 if change == "port" else own.port)
        with forwarding(source, own.port) as address:
            member.connections.update({1: Peer(*address, "n1" if change == "node" else "n0")})
            assert member.connections.try_send(1, "label", 0, 0, np.zeros(1)) == (change == "host")
        member.leave()


def test_only_loads_and_its_two_readers_of_tensors_unpickle():
    """Ruff cannot follow a module through a variable, and exempts every ``patches.py``."""
    unpickles = re.compile(
        r"pickle\.(loads?|Unpickler)\b|(?<!`)torch\.load\(|allow_pickle=True"
        r"|dist(ributed)?\.\w+_object(_list)?\("
    )
    found = {
        path.relative_to(ROOT).as_posix(): count
        for path in (ROOT / "hpc_dl").rglob("*.py")
        if (count := len(unpickles.findall(path.read_text())))
    }
    assert found == {
        "hpc_dl/cluster/signing.py": 1,
        "hpc_dl/world/devices.py": 2,
        "hpc_dl/torch/zero/optimizer.py": 1,
    }


@pytest.mark.system
@pytest.mark.parametrize(
    "call", ["pickle.loads", "pickle.Unpickler", "torch.load", "dist.all_gather_object"]
)
def test_the_linter_rejects_other_ways_to_unpickle(call):
    done = subprocess.run(
        [sys.executable, "-m", "ruff", "check", "--stdin-filename=hpc_dl/world/new.py"],
        input=f"import pickle\nimport torch\nimport torch.distributed as dist\n{call}(0)\n",
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert "TID251" in done.stdout, done.stderr
