"""Which rank, node or link a diagnosis blames, and when a job counts as stalled."""

from pathlib import Path

import pytest

from hpc_dl.errors import OptionError
from hpc_dl.health import frames, links
from hpc_dl.health.detector import StallDetector
from hpc_dl.health.diagnosis import NodeReport, RankActivity, StackGroup, diagnose, format_stacks
from hpc_dl.health.frames import Frame
from hpc_dl.health.records import HANGS, Hang, append_hang, read_hangs
from hpc_dl.health.settings import HANG_TIMEOUT, collective_timeout, hang_timeout

WAITS = ("waiting", "train.py:44", "all_reduce #812", "Float[9]")


def job(others: tuple = WAITS, size: int = 8, **odd: tuple) -> list[NodeReport]:
    """Return the reports of nodes with two ranks each. ``r3=...`` describes rank 3."""
    ranks = [RankActivity(n, n + 10, *odd.get(f"r{n}", others)) for n in range(size)]
    return [NodeReport(f"n{n // 2}", ranks[n : n + 2]) for n in range(0, size, 2)]


@pytest.mark.parametrize(
    ("activity", "remark"),
    [
        ("running", ""),
        ("gil", ", holding the GIL"),
        ("stopped", ", stopped by a signal or a debugger"),
        ("loader", ", waiting for a data loader worker"),
        ("io", ", blocked in uninterruptible I/O"),
    ],
)
def test_the_rank_outside_the_collective_is_blamed(activity: str, remark: str) -> None:
    hang = diagnose(job(r3=(activity, "train.py:41")), 20)
    assert hang.message == (
        f"rank 3 on n1 has been at train.py:41 for 20 s{remark}; 7 ranks wait in all_reduce #812"
    )
    assert (hang.kind, hang.ranks, hang.members, hang.hosts) == ("rank", (3,), (13,), ("n1",))
    assert hang.faulty_hosts == (("n1",) if activity == "io" else ())


def test_a_rank_whose_gpu_has_not_started_the_collective_is_blamed() -> None:
    hang = diagnose(job((*WAITS, "", "started"), r3=(*WAITS, "", "scheduled")), 20)
    assert hang.ranks == (3,)
    assert "waiting for a GPU that has not reached the collective; 7 ranks wait" in hang.message


def test_without_start_events_the_advice_is_to_record_them() -> None:
    hang = diagnose(job((*WAITS, "", "scheduled")), 20)
    assert hang.ranks == ()
    assert "no rank differs" in hang.message
    assert "TORCH_NCCL_ENABLE_TIMING=1" in hang.message


def test_blocked_io_on_several_nodes_blames_no_node() -> None:
    hang = diagnose(job(r1=("io", "a.py:1"), r5=("io", "a.py:1")), 20)
    assert (hang.ranks, hang.faulty_hosts) == ((1, 5), ())


@pytest.mark.parametrize("others", ["running", "gil"])
def test_among_ranks_that_wait_for_their_devices_the_rarest_line_is_odd(others: str) -> None:
    hang = diagnose(job((others, "train.py:50"), r6=("running", "train.py:41")), 20)
    assert hang.ranks == (6,)
    assert hang.message.endswith("7 ranks are at train.py:50")


@pytest.mark.parametrize(
    ("odd", "named"),
    [
        (("waiting", "train.py:47", "barrier #812"), "barrier #812 at train.py:47"),
        (("waiting", "train.py:30", *WAITS[2:]), "all_reduce #812 at train.py:30"),
        ((*WAITS[:3], "Float[5]"), "all_reduce #812 (Float[5]) at train.py:44"),
    ],
)
def test_the_rank_in_another_collective_is_blamed(odd: tuple, named: str) -> None:
    hang = diagnose(job(r2=odd), 20)
    assert (hang.kind, hang.ranks) == ("mismatch", (2,))
    assert hang.message.startswith(f"rank 2 on n1 has been in {named} for 20 s; ranks 0-1, 3-7")


def test_without_a_majority_nobody_is_blamed_but_both_lines_are_named() -> None:
    hang = diagnose(job(size=2, r1=("waiting", "train.py:47", "barrier #812")), 20)
    assert hang.ranks == ()
    assert "train.py:44" in hang.message
    assert "rank 1 on n0 waits in barrier #812 at train.py:47" in hang.message


@pytest.mark.parametrize("everyone", [WAITS, ("running", "train.py:41")])
def test_if_all_ranks_agree_nobody_is_blamed(everyone: tuple) -> None:
    hang = diagnose(job(everyone), 20)
    assert (hang.kind, hang.ranks) == ("unknown", ())
    assert everyone[1] in hang.message


def test_a_rank_that_has_finished_is_blamed_only_if_all_others_wait() -> None:
    assert diagnose(job(r0=("finished",)), 20).ranks == (0,)
    assert "finished" not in diagnose(job(r0=("exited",)), 20).message
    assert diagnose(job(r0=("finished",), r4=("running", "a.py:1")), 20).ranks == (4,)


@pytest.mark.parametrize(
    ("changes", "start", "faulty"),
    [
        ({0: {"unreachable": ["n2"]}}, "the link between n0 and n2 has been down", ()),
        ({2: {"unreachable": ["n1", "n3"]}}, "the links between n1 and n2, n2 and n3", ("n2",)),
        ({1: {"ports_down": ["mlx5_0:1"]}}, "the link at port mlx5_0:1 of n1 is down", ("n1",)),
        ({3: {"is_silent": True}}, "n3 has been unreachable or frozen", ("n3",)),
        (
            {3: {"is_silent": True}, 2: {"unreachable": ["n3"]}},
            "the link between n3 and n2 has been down for 20 s, which cuts off ranks 6-7",
            ("n3",),
        ),
        (
            {0: {"unreachable": ["n1"]}} | {n: {"is_silent": True} for n in (1, 2, 3)},
            "the link between n0 and n1",
            ("n0",),
        ),
    ],
)
def test_the_network_is_blamed(changes: dict, start: str, faulty: tuple) -> None:
    hang = diagnose([node._replace(**changes.get(n, {})) for n, node in enumerate(job())], 20)
    assert hang.message.startswith(start)
    assert hang.faulty_hosts == faulty


def test_a_port_that_is_down_does_not_excuse_a_rank_in_its_own_code() -> None:
    first, *rest = job(r3=("running", "train.py:41"))
    assert diagnose([first._replace(ports_down=["eth1"]), *rest], 20).ranks == (3,)


def test_equal_stacks_are_merged_and_the_rarest_comes_first() -> None:
    nodes = [
        NodeReport("a", [], [StackGroup("usual", "main thread", [0, 1])]),
        NodeReport("b", [], [StackGroup("usual", "main thread", [2])], "ptrace is forbidden"),
        NodeReport("c", [], [StackGroup("odd", "main thread", [3])]),
    ]
    text = format_stacks("headline", nodes)
    assert text.endswith("rank 3, main thread:\nodd\n\nranks 0-2, main thread:\nusual\n")
    assert "in-process stacks, because ptrace is forbidden" in text


def test_the_line_of_an_installed_script_is_in_its_own_package() -> None:
    files = ("torch/x.py", "project/model.py", "project/train.py", "hpc_dl/launch/worker.py")
    stack = [Frame(f"/env/site-packages/{file}", 7, "f") for file in files]
    assert frames.user_frame(stack) == stack[1]


def test_only_unanswered_connections_count_as_stuck() -> None:
    row = "0: 0100000A:1F90 {}:9C40 01 00000010:00000000 {} 0 {} 1 0 20 4 30 10 -1\n"
    table = "sl local_address rem_address st tx_queue rx_queue tr tm->when retrnsmt uid timeout\n"
    table += row.format("0200000A", "01:00000020 00000005", "0 11")  # It retransmits.
    table += row.format("0300000A", "04:00000020 00000000", "0 12")  # The peer's window is full.
    table += row.format("0000000000000000FFFF00000400000A", "04:00000020 00000000", "4 13")
    assert links.stuck_connections(table) == {"11": "10.0.0.2", "13": "10.0.0.4"}


def test_active_ports(tmp_path: Path) -> None:
    states = {"infiniband/mlx5_0/ports/1/state": "4: ACTIVE", "net/hsn0/operstate": "up"}
    states |= {"infiniband/mlx5_1/ports/1/state": "1: DOWN", "net/veth3/operstate": "up"}
    for name, text in (states | {"net/hsn0/device": ""}).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert links.active_ports(str(tmp_path)) == {"mlx5_0:1", "hsn0"}


def test_the_threshold_follows_the_pace() -> None:
    detector = StallDetector(0)
    detector.record_progress(50.0)
    assert detector.threshold == 60
    detector.record_progress(100.0, has_started=True)  # The start-up teaches nothing.
    detector.record_progress(101.0)
    assert detector.threshold == 8
    detector.record_progress(131.0)
    assert detector.threshold == 60
    for second in range(132, 4000):
        detector.record_progress(float(second))
    assert detector.threshold == 8
    assert not detector.has_hung(1e9)


def test_stacks_are_taken_ever_more_rarely_and_at_the_timeout() -> None:
    detector, taken = StallDetector(100), []
    detector.record_progress(0.0, has_started=True)
    for second in range(1, 200):
        if detector.is_survey_due(second):
            detector.record_survey(second)
            taken.append((second, detector.has_hung(second)))
    assert taken == [(8, False), (32, False), (100, True)]


def test_the_timeout_also_applies_before_the_first_step() -> None:
    assert StallDetector(20).is_survey_due(20)


@pytest.mark.parametrize("text", ["soon", "-1", "nan", "inf"])
def test_an_invalid_timeout_is_refused(text: str) -> None:
    with pytest.raises(OptionError, match="give seconds"):
        hang_timeout({HANG_TIMEOUT: text})


def test_the_hang_timeout_replaces_that_of_the_collectives() -> None:
    assert collective_timeout({}) is None
    assert collective_timeout({HANG_TIMEOUT: "20"}).days > 7
    assert collective_timeout({HANG_TIMEOUT: "20", "HPC_DL_MONITOR": "0"}) is None


def test_the_last_record_of_each_hang_is_read(tmp_path: Path) -> None:
    first, second = Hang("a", began=1.0, ranks=(3,)), Hang("b", began=9.0)
    for hang in (first, first._replace(state="resumed"), second):
        append_hang(tmp_path, hang)
    with (tmp_path / HANGS).open("a") as file:
        file.write('[1]\n{"message": "c", "began": []}\n{"message": "cut of')
    assert read_hangs(tmp_path) == [first._replace(state="resumed"), second]
