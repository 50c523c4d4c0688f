"""What the supervisor does after a hang, a device error or an out-of-memory kill."""

import json
import shlex
import sys
from pathlib import Path

import pytest
from fake_slurm import Job, ranks

from hpc_dl.health.restarts import read_restarts
from hpc_dl.launch.restarts.diagnosis import REPEATED, Failure, explain_failure, find_faulty_nodes
from hpc_dl.launch.restarts.ending import DEVICE_ERROR, FAILED, HANG, HUNG, OUT_OF_MEMORY, Ending
from hpc_dl.launch.restarts.policy import (
    END,
    REQUEUE,
    RESTART,
    Restarts,
    decide,
    record_restart,
)
from hpc_dl.runs.run_files import HANGS, OOM_KILL

pytestmark = pytest.mark.system

#: PyTorch appends this to every CUDA error.
ADVICE = (
    "\nCUDA kernel errors might be asynchronously reported at some other API call\n"
    "Compile with `TORCH_USE_CUDA_DSA` to enable device-side assertions."
)
ECC = "torch.AcceleratorError: CUDA error: uncorrectable ECC error encountered" + ADVICE
NCCL = "torch.distributed.DistBackendError: NCCL error in: ProcessGroupNCCL.cpp:3356, "
REMOTE = NCCL + "remote process exited or there was a network error\nncclRemoteError: A call failed"
CLOSED = "RuntimeError: [gloo/transport/tcp/pair.cc:547] Connection closed by peer [10.0.0.2]:4711"
WATCHDOG = (
    "terminate called after throwing an instance of 'c10::DistBackendError'\n"
    "  what():  [PG ID 0 Rank 1] Process group watchdog thread terminated with exception: "
)
TIMED_OUT = WATCHDOG + "[Rank 1] Watchdog caught collective operation timeout: WorkNCCL(SeqNum=8)"
ABORTING = "[TC][rank=1] Aborting process on rank 1 due to "
ASSERTION = "Indexing.cu:1422: block: [0,0,0], thread: [32,0,0] Assertion `index < size` failed."
WORKER = "RuntimeError: DataLoader worker (pid 7) is killed by signal: Killed."
HOROVOD = "horovod.common.exceptions.HorovodInternalError: "
XLA = "jax.errors.JaxRuntimeError: INTERNAL: NCCL operation ncclGroupEnd() failed: "
NODES = ["n1", "n2", "n3"]


@pytest.mark.parametrize(
    ("error", "log", "oom_kill", "cause"),
    [
        (ECC, "", "", DEVICE_ERROR),
        (ECC, "", "an earlier kill", DEVICE_ERROR),
        ("RuntimeError: CUDA error: unspecified launch failure" + ADVICE, "", "", DEVICE_ERROR),
        ("RuntimeError: HIP error: unspecified launch failure", "", "", DEVICE_ERROR),
        (
            "RuntimeError: backend failed with error: UR_RESULT_ERROR_DEVICE_LOST",
            "",
            "",
            DEVICE_ERROR,
        ),
        (NCCL + "unhandled system error", "", "", DEVICE_ERROR),
        (REMOTE, "", "", DEVICE_ERROR),
        ("", TIMED_OUT, "", HANG),
        (CLOSED, TIMED_OUT, "", HANG),
        ("DistBackendError: NCCL communicator was aborted on rank 1.", TIMED_OUT, "", HANG),
        ("DistBackendError: [1] is setting up NCCL communicator: wait timeout", "", "", HANG),
        ("", "ProcessGroupNCCL's watchdog got stuck for 480 seconds", "", HANG),
        ("", f"{WATCHDOG}{ECC}\n{TIMED_OUT}", "", DEVICE_ERROR),
        ("", f"{ABORTING}timeout - timeout watchdog detected operation timeout", "", HANG),
        ("", f"{ABORTING}error - timeout watchdog detected operation error", "", DEVICE_ERROR),
        ("RuntimeError: NCCL AllReduce failed: unhandled system error", "", "", DEVICE_ERROR),
        (
            "",
            "Memory access fault by GPU node-4 on address 0x7f. Reason: Unknown.",
            "",
            DEVICE_ERROR,
        ),
        ("", "", "killed", OUT_OF_MEMORY),
        (WORKER, "", "killed", OUT_OF_MEMORY),
        (REMOTE, TIMED_OUT, "killed", OUT_OF_MEMORY),
        (HOROVOD + "ncclAllReduce failed: unhandled system error", "", "", DEVICE_ERROR),
        (HOROVOD + "cudaEventSynchronize failed: unspecified launch failure", "", "", DEVICE_ERROR),
        (HOROVOD + "hipMemcpyAsync failed: unspecified launch failure", "", "", DEVICE_ERROR),
        ("", "  what():  NCCL async error: unhandled system error", "", DEVICE_ERROR),
        (XLA + "unhandled system error", "", "", DEVICE_ERROR),
        # Every restart would repeat these.
        (HOROVOD + "ncclCommInitRank failed: invalid usage", "", "", None),
        (HOROVOD + "cudaSetDevice failed: invalid device ordinal", "", "", None),
        (XLA + "unhandled cuda error. 'Cuda failure 2 'out of memory''.", "", "", None),
        ("torch.OutOfMemoryError: CUDA out of memory. Tried to allocate 2 GiB", "", "", None),
        ("RuntimeError: CUDA error: out of memory" + ADVICE, "", "", None),
        (NCCL + "unhandled cuda error\nLast error:\nCuda failure 2 'out of memory'", "", "", None),
        (NCCL + "invalid usage\nDuplicate GPU detected", "", "", None),
        ("RuntimeError: CUDA error: invalid device ordinal" + ADVICE, "", "", None),
        ("RuntimeError: CUDA error: device-side assert triggered" + ADVICE, "", "", None),
        ("RuntimeError: CUDA error: CUBLAS_STATUS_EXECUTION_FAILED", ASSERTION, "", None),
        (REMOTE, WATCHDOG + "CUDA error: device-side assert triggered", "", None),
        # The first error decides, and neither source code nor warnings count.
        ("ValueError: no such layer", TIMED_OUT, "an earlier kill", None),
        ("    step()  # may raise a CUDA error\nKeyError: 'loss'", "", "", None),
        ("", "warning: retrying after a CUDA error", "", None),
        (CLOSED, "", "", None),
        (WORKER, "", "", None),
    ],
)
def test_the_cause_of_a_failure(error: str, log: str, oom_kill: str, cause: str | None) -> None:
    failure = explain_failure(error, log, oom_kill)
    assert (failure and failure.cause) == cause


def test_a_rank_is_not_blamed_for_the_death_of_its_peer() -> None:
    own, indirect = (explain_failure(error, "", "", "n2", 5) for error in (ECC, REMOTE))
    assert own is not None
    assert indirect is not None
    assert own.message == f"device error on rank 5 (n2): {ECC.splitlines()[0]}"
    assert (own.node, indirect.node) == ("n2", "")


def test_a_problem_of_most_nodes_excludes_none(tmp_path: Path) -> None:
    run, hang, error = str(tmp_path), Failure(HANG, ""), Failure(DEVICE_ERROR, "")
    assert find_faulty_nodes(error, {"n2": "ECC"}, NODES, run) == {"n2": "ECC"}
    assert find_faulty_nodes(error, {"n1": "ECC"}, ["n1"], run) == {"n1": "ECC"}
    assert not find_faulty_nodes(error, {"n1": "driver", "n2": "driver"}, NODES, run)
    assert list(find_faulty_nodes(hang._replace(faulty=["n3.cluster"]), {}, NODES, run)) == ["n3"]
    assert not find_faulty_nodes(hang._replace(faulty=NODES), {}, NODES, run)
    assert not find_faulty_nodes(hang._replace(faulty=["n1"]), {}, ["n1"], run)


def test_a_bug_that_follows_a_rank_costs_one_node_at_most(tmp_path: Path) -> None:
    excluded = []
    for node in ("n1", "n2", "n2", "n3", "n3", "n3"):
        failure = Failure(HANG, "", node)
        faulty = find_faulty_nodes(failure, {}, NODES, str(tmp_path))
        record_restart(str(tmp_path), failure, RESTART, faulty)
        excluded.append(list(faulty))
    assert excluded == [[], [], ["n2"], [], [], []]


@pytest.mark.parametrize(
    ("faulty", "counts", "recoveries", "action"),
    [
        ({}, Restarts(unsaved=1), 0, RESTART),
        ({}, Restarts(unsaved=2), 0, END),
        ({}, Restarts(), 9, RESTART),
        ({}, Restarts(), 10, END),
        ({}, Restarts(after_errors=True), 10, REQUEUE),
        ({}, Restarts(used=1, allowed=3), 2, END),
        ({"n2": "ECC"}, Restarts(unsaved=4), 10, REQUEUE),
        ({"n2": "ECC"}, Restarts(in_place=True), 0, RESTART),
        ({"n2": "ECC"}, Restarts(unsaved=5, in_place=True), 0, END),
    ],
)
def test_recoveries_are_bounded(
    faulty: dict[str, str], counts: Restarts, recoveries: int, action: str
) -> None:
    counts = counts._replace(recoveries=recoveries)
    assert decide(Ending(FAILED, HUNG, cause=HANG), counts, faulty).action == action


@pytest.mark.parametrize("cause", [HANG, OUT_OF_MEMORY])
def test_max_restarts_applies_whether_or_not_the_job_saves(cause: str) -> None:
    ending, counts = Ending(FAILED, 1, cause=cause), Restarts(6, 7, unsaved=7, unconditional=7)
    assert decide(ending, counts).action == RESTART
    assert decide(ending, counts._replace(used=7)).action == END
    assert decide(ending._replace(is_final=True), counts).action == END


# --- job scripts ----------------------------------------------------------------------------


@pytest.fixture
def job(tmp_path: Path) -> Job:
    return Job(tmp_path)


def writes(name: str, **values: object) -> str:
    """Return shell code that appends a JSON object to a file in the run directory."""
    line = shlex.quote(json.dumps(values))
    return f'mkdir -p run/health; printf "%s\\n" {line} >>run/{name}; '


def starts(*each: str, check: str = "") -> str:
    """Return ranks that do something else in each start, and the health check's output."""
    cases = "".join(f"{number}) {text} ;; " for number, text in enumerate(each, 1))
    return (
        f'case "$*" in *health.devices) echo check >>"$BIN/calls"; echo "{check}"; exit ;; esac; '
        f'echo >>"$BIN/times"; case $(wc -l <"$BIN/times") in {cases} *) exit 9 ;; esac'
    )


def hangs(node: str) -> str:
    record = {"message": f"rank 1 on {node} sleeps", "state": "ended", "began": 5.0}
    where = {"hosts": [node], "ranks": [1], "members": [], "faulty_hosts": []}
    return writes(HANGS, **record, **where) + "exit 137"


#: srun returns the code of the ranks that it has terminated.
DEVICE_FAILS = writes("slurm/error", rank=1, node="n2", error=ECC) + "exit 143"


def test_the_step_timeout_reaches_the_ranks(job: Job) -> None:
    is_set = '[ "$HPC_DL_STEP_TIMEOUT" = 70 ] || exit 8; '
    assert job.start(is_set + ranks("finished"), "train", step_timeout=70)[:2] == (0, "finished")


@pytest.mark.parametrize("template", ["train", "chain", "elastic"])
def test_a_hung_job_restarts_in_its_allocation(job: Job, template: str) -> None:
    is_set = '[ "$HPC_DL_HANG_TIMEOUT" = 90 ] && [ -z "$HPC_DL_STEP_TIMEOUT" ] || exit 8; '
    ended = job.start(starts(is_set + hangs("n2"), ranks("finished")), template, hang_timeout=90)
    assert ended[:2] == (0, "finished")
    assert "check" in ended.calls
    assert "requeue" not in ended.calls
    (entry,) = read_restarts(job.run)
    assert entry[1:] == (
        *(HANG, RESTART, "the job hung: rank 1 on n2 sleeps; restarting"),
        *("n2", 1, 5.0, {}),
    )


def test_the_verdict_needs_no_file(job: Job) -> None:
    record = {"message": "rank 1 sleeps", "state": "ended", "began": 5.0, "faulty_hosts": []}
    record |= {"hosts": ["n2"], "ranks": [1], "members": []}
    code = (
        f"import os; from hpc_dl.runs.verdict_socket import *; send_verdict(os.environ, {record})"
    )
    sends = shlex.join([sys.executable, "-c", code]) + "; exit 137"
    assert job.start(starts(sends, ranks("finished")))[:2] == (0, "finished")
    assert [entry[1:3] for entry in read_restarts(job.run)] == [(HANG, RESTART)]


@pytest.mark.parametrize("code", [0, 1])
def test_a_step_that_slurm_could_not_launch_is_retried(job: Job, code: int) -> None:
    text = "srun: error: task 0 launch failed: Unspecified error"
    fails = f'echo "{text}" >>"$HPC_DL_RUN_DIR/job.log"; exit {code}'
    job.run.mkdir()
    (job.run / "job.log").touch()
    assert job.start(starts(fails, fails, ranks("finished")))[:2] == (0, "finished")
    assert [entry[1:3] for entry in read_restarts(job.run)] == [("launch failure", RESTART)] * 2


def test_a_job_that_always_hangs_ends(job: Job) -> None:
    ended = job.start(starts(hangs("n2"), hangs("n3")))
    assert ended.code == HUNG
    assert ended.reason.endswith("sleeps; giving up after 2 starts in a row without a checkpoint")
    assert not job.excluded
    # The records of earlier starts do not explain a later error.
    assert job.start("exit 3")[:2] == (3, "failed with exit code 3")


def test_a_node_on_which_the_job_hangs_again_is_excluded(job: Job) -> None:
    ended = job.start(starts(hangs("n2"), hangs("n2")))
    assert ended.reason.endswith(f"excluding n2 ({REPEATED}); requeued")
    assert "ExcNodeList=n2" in ended.calls


@pytest.mark.parametrize("check", ["", "host2: it has failed"])
def test_a_faulty_host_is_excluded_by_its_node_name(job: Job, check: str) -> None:
    job.add_program("sinfo", "echo 'n2|host2'")
    ended = job.start(starts(hangs("host2"), hangs("host2"), check=check))
    assert "ExcNodeList=n2" in ended.calls
    assert ("it has failed" in ended.reason) == bool(check)


def test_a_node_that_fails_the_health_check_is_excluded(job: Job) -> None:
    ended = job.start(starts(DEVICE_FAILS, check="srun: error: n3: exit 69\nn3: 2 memory errors"))
    assert ended.reason.startswith("device error on rank 1 (n2): ")
    assert ended.reason.endswith("; excluding n3 (2 memory errors); requeued")
    assert job.excluded == ["n3"]


def test_the_error_of_a_preempted_job_is_no_device_error(job: Job) -> None:
    job.answer("state", "JobState=RUNNING Reason=None PreemptTime=2026-12-24T12:00:00")
    assert job.start(starts(DEVICE_FAILS)).reason == "stopped before it had saved; requeued"


def test_an_out_of_memory_kill_does_not_hide_a_lost_node(job: Job) -> None:
    job.answer("silent", "n3")
    killed = writes(OOM_KILL, message="out of memory on n2") + "exit 1"
    assert job.start(killed).reason == "lost n3; requeued"


def test_a_suspension_is_no_stop_signal(job: Job) -> None:
    """After a suspension past its timeout, sigtimedwait returns an arbitrary signal number."""
    resumed = """
import signal, types
wait, pending = signal.sigtimedwait, [types.SimpleNamespace(si_signo=1879423968)]
signal.sigtimedwait = lambda *given: pending.pop() if pending else wait(*given)
"""
    start = job.bin / "start.py"
    start.write_text(resumed + start.read_text())
    assert job.start("exit 3")[:2] == (3, "failed with exit code 3")


def test_an_out_of_memory_kill_is_no_preemption(job: Job) -> None:
    killed = writes(OOM_KILL, message="out of memory on n2") + "exit 143"
    assert job.start(killed)[:2] == (137, "out of memory on n2; failed with exit code 137")
    assert [entry[1:3] for entry in read_restarts(job.run)] == [(OUT_OF_MEMORY, END)]
    assert job.start("exit 137").reason == "failed with exit code 137"


@pytest.mark.parametrize(
    ("line", "reason"),
    [
        (TIMED_OUT, "a collective timed out in NCCL"),
        ("slurmstepd: error: Detected 1 oom_kill event in StepId=7.0.", "out of memory: Detected"),
    ],
)
def test_the_log_explains_ranks_that_died_of_a_signal(job: Job, line: str, reason: str) -> None:
    script = job.render(restarts=0).replace("\n", "\nexec >>job.log 2>&1\n", 1)
    ended = job.start_script(script, starts(f"echo {shlex.quote(line)}; exit 134"))
    assert ended.reason.startswith(reason)
    assert job.start_script(script, "exit 134").reason == "failed with exit code 134"


@pytest.mark.slow
def test_a_hung_job_whose_ranks_do_not_exit_is_requeued(job: Job) -> None:
    start = job.bin / "start.py"
    start.write_text(start.read_text().replace("del sys", 'names["KILL_TIMEOUT"] = 0.2\ndel sys'))
    waits = 'exec >/dev/null 2>&1; until grep -q requeue "$BIN/calls"; do sleep 0.1; done'
    ended = job.start(starts(hangs("n2").replace("exit 137", waits)))
    assert ended.reason == "the job hung: rank 1 on n2 sleeps; requeued"


def test_an_mpirun_that_outlives_its_failed_ranks_is_ended(job: Job) -> None:
    start = job.bin / "start.py"
    start.write_text(start.read_text().replace("del sys", 'names["KILL_TIMEOUT"] = 0.2\ndel sys'))
    report = json.dumps({"rank": 1, "node": "n2", "summary": "ValueError: x", "shutdown": 0})
    hangs_after_failure = f"""
cd "$HPC_DL_RUN_DIR/slurm"; echo '{report}' >error; ln -s 3 failure
for _ in $(seq 150); do sleep 0.1; done; touch "$BIN/outlived"; exit 3"""
    job.add_program("mpirun", hangs_after_failure)
    ended = job.start("", launcher="mpirun")
    assert not (job.bin / "outlived").exists()
    assert ended.code == 3
    assert "ValueError: x" in ended.reason
