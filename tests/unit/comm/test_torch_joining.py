"""A rank joins a world once, and only with its key. The ranks are threads, on a real store."""

import socket
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest
from waiting import wait_until

from hpc_dl.cluster.key_file import SECRET_FILE, key_to_compare
from hpc_dl.comm.torch import store as torch_store
from hpc_dl.comm.torch.communicator import JobRanks
from hpc_dl.comm.torch.store import JobIdentity, SignedStore, announce, dist, gather, join_once
from hpc_dl.core import connection
from hpc_dl.errors import LaunchError, OptionError
from hpc_dl.launch.ports import free_port

KEY = b"the key of this job, of 32 bytes"
OTHER = b"another key"


@pytest.fixture
def server(monkeypatch):
    monkeypatch.setattr(torch_store, "START_TIMEOUT", timedelta(seconds=60))
    for name in ("TORCHELASTIC_USE_AGENT_STORE", "MASTER_PORT"):
        monkeypatch.delenv(name, raising=False)
    return torch_store.listen("127.0.0.1", 0, 2)


@pytest.fixture
def join(server):
    def join(rank, key=KEY, size=2, scope=""):
        # A test's short timeout is meant for the rendezvous. Connecting may take longer.
        client = dist.TCPStore("127.0.0.1", server.port, size, False, timedelta(seconds=60), False)
        client.set_timeout(torch_store.START_TIMEOUT)
        return join_once(JobIdentity(client, rank, size, key, scope))

    return join


@pytest.fixture
def threads():
    with ThreadPoolExecutor(3) as pool:
        yield pool


@pytest.fixture
def _under_torchrun(server, monkeypatch):
    monkeypatch.setenv("TORCHELASTIC_USE_AGENT_STORE", "True")
    monkeypatch.setenv("TORCHELASTIC_RESTART_COUNT", "0")


def assert_one_world(threads, jobs):
    ranks = [str(job.rank) for job in jobs]
    gathered = threads.map(lambda job: gather(job, "ranks", str(job.rank)), jobs)
    assert list(gathered) == [ranks] * len(jobs)


@pytest.mark.parametrize("key", [KEY, b""])
@pytest.mark.parametrize(("rank", "size"), [(0, 2), (1, 2), (1, 3), (2, 3)])
def test_a_newcomer_is_refused_with_or_without_a_key(server, join, threads, key, rank, size):
    jobs = [join(0, key), join(1, key)]
    with pytest.raises(LaunchError, match=f":{server.port} belongs to another job.*MASTER_PORT"):
        join(rank, key, size)
    assert_one_world(threads, jobs)


@pytest.mark.parametrize(
    ("first", "second", "theirs"),
    [(KEY, OTHER, "another key"), (KEY, b"", "a key"), (b"", KEY, "no key")],
)
def test_a_rank_with_another_key_takes_no_place(server, join, threads, first, second, theirs):
    rank_0 = join(0, first)
    keys = server.num_keys()
    with pytest.raises(LaunchError, match=f":{server.port} .* with {theirs},.*HPC_DL_SECRET_FILE"):
        join(1, second)
    assert server.num_keys() == keys
    assert_one_world(threads, [rank_0, join(1, first)])


@pytest.mark.parametrize("by_torchrun", [False, True])
@pytest.mark.parametrize(
    ("keys", "named"),
    [
        ((KEY, KEY, OTHER), "rank 2"),
        ((OTHER, KEY, KEY), "ranks 1.* 2"),
        ((KEY, b"", KEY), "rank 1"),
    ],
)
def test_different_key_files_fail_all_ranks(join, threads, request, by_torchrun, keys, named):
    if by_torchrun:
        request.getfixturevalue("_under_torchrun")
    for rank in [threads.submit(join, n, key, 3, "job 7.0") for n, key in enumerate(keys)]:
        with pytest.raises(LaunchError, match=f"key of {named} .*{SECRET_FILE} to .*=none"):
            rank.result(30)


def test_a_rank_without_a_key_file_fails_the_others_too(join, threads, monkeypatch, tmp_path):
    monkeypatch.setattr("hpc_dl.cluster.key_file.job_key", lambda size: b"")
    monkeypatch.setenv(SECRET_FILE, str(tmp_path / "missing" / "key"))
    rank_0 = threads.submit(join, 0, scope="job .")
    with pytest.raises(OptionError, match="cannot be created"), key_to_compare(2) as key:
        join(1, key, scope="job .")
    with pytest.raises(LaunchError, match="key of rank 1 "):
        rank_0.result(30)


@pytest.mark.parametrize("scope", ["", "job 8.0"])
def test_a_rank_of_another_job_does_not_fail_a_start_with_a_key_file(join, threads, scope):
    rank_0 = threads.submit(join, 0, scope="job 7.0")
    with pytest.raises(LaunchError, match="belongs to a job with another key"):
        join(1, OTHER, scope=scope)
    rank_1 = join(1, scope="job 7.0")
    assert_one_world(threads, [rank_0.result(30), rank_1])


@pytest.mark.parametrize(("owner", "size"), [("64 ranks", 2), ("2 ranks", 64), ("torchrun", 2)])
def test_a_rank_does_not_wait_at_the_port_of_another_kind_of_job(server, monkeypatch, owner, size):
    monkeypatch.setattr(torch_store, "_worlds", 0)
    server.set(torch_store._OWNER, owner)
    with pytest.raises(LaunchError, match=f":{server.port} belongs to another job"):
        torch_store._tcp_store.__wrapped__("127.0.0.1", server.port, 1, size)


def test_an_entry_with_another_key_fails_the_gather_on_all_ranks(join):
    rank_0 = join(0)
    announce(rank_0._replace(rank=1, key=OTHER), "ranks", "1")
    with pytest.raises(LaunchError, match="not signed"):
        gather(rank_0, "ranks", "0")


def test_a_signed_value_holds_only_under_its_name_and_key(server):
    store = SignedStore(server, KEY)
    store.set("name", "value")
    assert store.get("name") == b"value"
    server.set("moved", server.get("name"))
    server.set("changed", server.get("name") + b"s")
    for reader, name in ((store, "moved"), (store, "changed"), (SignedStore(server, b""), "name")):
        with pytest.raises(LaunchError, match="not signed"):
            reader.get(name)


def test_the_store_holds_no_key_or_secret(threads):
    class Recording(dist.Store):
        def set(self, key, value):
            written.append(value.encode() if isinstance(value, str) else bytes(value))
            shared.set(key, value)

        def append(self, key, value):
            written.append(bytes(value))
            shared.append(key, value)

        def get(self, key):
            return shared.get(key)

        def add(self, key, amount):
            return shared.add(key, amount)

        def check(self, keys):
            return shared.check(keys)

        def wait(self, keys, timeout):
            shared.wait(keys, timeout)

    written = []
    shared = dist.HashStore()
    store = Recording()
    jobs = [join_once(JobIdentity(store, rank, 2, KEY)) for rank in range(2)]
    ranks = list(threads.map(JobRanks, jobs))
    secret = ranks[0].connections._secret
    connection.connect("127.0.0.1", ranks[1].connections.port, secret).close()
    for one in ranks:
        one.close()
    assert len(written) > 8
    for hidden in (KEY, jobs[0].key, bytes.fromhex(secret.decode())):
        assert not any(hidden in value or hidden.hex().encode() in value for value in written)


def test_the_error_names_a_rank_0_that_never_comes(join, monkeypatch):
    monkeypatch.setattr(torch_store, "START_TIMEOUT", timedelta(seconds=1))
    with pytest.raises(LaunchError, match="rank 0 of 2 timed out"):
        join(1)


@pytest.mark.usefixtures("_under_torchrun")
@pytest.mark.parametrize("size", [2, 3])
def test_ranks_that_torchrun_restarts_form_a_new_world(join, threads, size):
    earlier = list(threads.map(join, range(2)))
    earlier[0].store.set(torch_store.LISTENER, f"127.0.0.1 {free_port()}")
    # Rank 0 comes last, so that the others find the earlier start.
    jobs = list(threads.map(lambda rank: join(rank, size=size), reversed(range(size))))[::-1]
    assert jobs[0].key != earlier[0].key
    assert_one_world(threads, jobs)


@pytest.mark.usefixtures("_under_torchrun")
def test_a_restart_during_the_rendezvous_forms_a_new_world(server, join, threads, monkeypatch):
    with monkeypatch.context() as short:
        short.setattr(torch_store, "START_TIMEOUT", timedelta(seconds=1))
        with pytest.raises(LaunchError, match="rank 1 of 2 timed out"):
            join(0)
    rank_1 = threads.submit(join, 1)
    assert wait_until(lambda: server.check(["0/joined"]), 60)  # It has completed the dead start.
    assert_one_world(threads, [join(0), rank_1.result()])


@pytest.mark.usefixtures("_under_torchrun")
def test_a_rank_of_a_second_torchrun_is_not_taken_for_a_restart(server, join, threads):
    jobs = list(threads.map(join, range(2)))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        jobs[0].store.set(torch_store.LISTENER, "{} {}".format(*listener.getsockname()))
        with pytest.raises(LaunchError, match=f":{server.port} belongs to another job"):
            join(1)
    assert_one_world(threads, jobs)
