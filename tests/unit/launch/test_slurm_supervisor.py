"""What becomes of a job: decisions alone, and job scripts beside a Slurm that is played."""

import ast
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from fake_slurm import Job, ranks, reports

from hpc_dl.launch.restarts.ending import SIGNAL, Ending
from hpc_dl.launch.restarts.policy import END, REQUEUE, RESTART, Restarts, decide
from hpc_dl.launch.restarts.verdict import EndedStart, classify
from hpc_dl.launch.slurm import submission, supervisor
from hpc_dl.launch.slurm.site import load
from hpc_dl.runs.start_events import ENDED, SCRIPT, Event

pytestmark = pytest.mark.system

STOPPED = "stopped before it had saved"
#: Ranks that ignore the signal to save; the supervisor does not wait for them.
IGNORES_SIGNALS = "trap '' USR1; kill -TERM $HPC_DL_SUPERVISOR; exec /bin/sleep 1"
AWAITS_REQUEST = 'until [ -s "$HPC_DL_STOP_FILE" ]; do :; done'
TIMED_OUT = "JobState=COMPLETING Reason=TimeLimit"


@pytest.fixture
def job(tmp_path: Path) -> Job:
    return Job(tmp_path)


def ending(exit_code: int, outcome: str = "", **facts: object) -> Ending:
    word, _, reason = outcome.partition(" ")
    return classify(EndedStart(exit_code, [Event(ENDED, SCRIPT, word, reason)], **facts)).ending


@pytest.mark.parametrize(
    ("exit_code", "outcome", "lost_nodes", "signalled", "reason"),
    [
        (0, "saved", None, True, "saved"),
        (75, "", None, False, "saved"),
        # Slurm has told the ranks, and not the supervisor.
        (143, "", None, False, STOPPED),
        # srun gives up a step that has not started yet, with the code of any error.
        (1, "", None, True, STOPPED),
        (1, "", ["n2"], False, "lost n2"),
        (0, "", ["n1", "n2"], False, "lost n1, n2"),  # mpirun returns 0 then
        (69, "unfit", [], False, "a node failed the preflight check"),
        (69, "unfit", ["n2"], False, "lost n2"),
        (1, "requeue too few nodes are left", None, False, "too few nodes are left"),
    ],
)
def test_an_interrupted_job_is_requeued(
    exit_code: int, outcome: str, lost_nodes: list[str] | None, signalled: bool, reason: str
) -> None:
    ended = ending(exit_code, outcome, request=SIGNAL * signalled, lost_nodes=lost_nodes or ())
    assert decide(ended, Restarts())[:3] == (REQUEUE, reason, 75)


@pytest.mark.parametrize(
    ("exit_code", "outcome", "reason", "returned"),
    [
        (0, "finished", "finished", 0),
        (3, "finished", "failed with exit code 3", 3),  # rank 0 has finished, and another failed
        (3, "", "failed with exit code 3", 3),
        (0, "", "the launcher reports success, but rank 0 did not finish the script", 1),
        (1, "end cannot load the modules", "cannot load the modules", 1),
    ],
)
def test_a_job_ends_with_its_script(
    exit_code: int, outcome: str, reason: str, returned: int
) -> None:
    assert decide(ending(exit_code, outcome), Restarts())[:3] == (END, reason, returned)


@pytest.mark.parametrize(
    ("restarts", "action", "reason"),
    [
        (Restarts(unsaved=4), REQUEUE, "lost n2"),
        (
            Restarts(unsaved=5),
            END,
            "lost n2; giving up after 5 starts in a row without a checkpoint",
        ),
        (Restarts(used=2, allowed=3), REQUEUE, "lost n2"),
        (
            Restarts(used=3, allowed=3),
            END,
            "lost n2; not requeued, because the limit is 3 restarts",
        ),
        (Restarts(in_place=True), RESTART, "lost n2; continuing on the other nodes"),
    ],
)
def test_restarts_have_limits(restarts: Restarts, action: str, reason: str) -> None:
    assert decide(ending(1, lost_nodes=["n2"]), restarts)[:3] == (action, reason, 75)


def test_nodes_are_checked_only_after_an_unexplained_end(job: Job) -> None:
    assert "show node" in job.start("exit 1").calls
    for outcome in ("saved", "finished"):
        assert "show node" not in job.start(ranks(outcome)).calls


@pytest.mark.parametrize("name", ["launch/slurm/supervisor.py", *supervisor.MODULES])
def test_it_runs_on_old_systems(name: str) -> None:
    """Their python3 is 3.6, without this package."""
    path = Path(supervisor.__file__).parents[2] / name
    tree = ast.parse(path.read_text(), feature_version=(3, 6))
    imports = [node for node in ast.walk(tree) if isinstance(node, ast.Import | ast.ImportFrom)]
    names = {ast.unparse(node).split()[1].partition(".")[0] for node in imports}
    assert names <= {"hpc_dl", *sys.stdlib_module_names}
    # Annotations are evaluated there, and `list[int]` or `int | None` raises a TypeError.
    assert not {"__future__", "collections"} & names
    for node in ast.walk(tree):
        for hint in (getattr(node, "annotation", None), getattr(node, "returns", None)):
            if hint is not None and not isinstance(hint, ast.Constant):
                assert not re.search(r"\||\b(dict|list|\w*set|tuple|type)\[", ast.unparse(hint))
    # The installed supervisor, which the script of a dry run starts, also imports these.
    assert len(ast.parse(path.with_name("__init__.py").read_text()).body) == 1


def test_the_copy_in_a_run_directory_needs_no_package(
    job: Job, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(job.folder)
    monkeypatch.setattr(submission, "sbatch", lambda *words, environ: "7")
    Path("a.py").touch()
    given = {"preflight": False, "snapshot": False}
    prepared = submission.prepare(["a.py"], load("generic-cpu"), given, run=job.run, python=job.bin)
    submission.submit(prepared)
    assert supervisor.__file__ not in prepared.script
    assert job.start_script(prepared.script, ranks("saved"))[:2] == (75, "saved; requeued")
    assert not list(job.run.rglob("*.pyc"))


def test_a_node_without_python_is_named(job: Job) -> None:
    (job.bin / "python3").unlink()
    for name in ("bash", "hostname", "sed"):
        (job.bin / name).symlink_to(f"/bin/{name}")
    script = job.render()
    done = subprocess.run(
        [job.bin / "bash", "-c", script], env={"PATH": str(job.bin)}, capture_output=True, text=True
    )
    assert done.returncode == 1
    assert done.stdout.endswith(" has no python3\n")


@pytest.mark.parametrize(
    "given", [{"activate": "conda activate dl"}, {"setup": ("conda activate dl",)}]
)
def test_a_conda_environment_is_the_one_that_trains(job: Job, given: dict[str, object]) -> None:
    """Though a job's shell does not know conda's function."""
    job.add_program(
        "conda", """echo 'conda() { export PATH="$BIN/$2:$PATH"; [ -d "$BIN/$2" ]; }'"""
    )
    job.add_program("dl/python3", 'echo >"$BIN/inside"; . "$BIN/ranks"')
    assert job.start(ranks("finished"), **given).reason == "finished"
    assert (job.bin / "inside").exists()
    (job.bin / "dl").rename(job.bin / "gone")
    (job.run / "slurm" / "outcome").unlink()
    failed = job.start(ranks("finished"), **given)
    assert failed[:2] == (1, "cannot activate the Python environment")


@pytest.mark.parametrize(
    ("container", "options"),
    [
        ("apptainer", "exec --bind=/spool/1:/spool/1 --nv --bind="),
        ("singularity", "exec --bind=/spool/1:/spool/1 --nv --bind="),
        ("podman-hpc", "run --env="),
        ("shifter", "--image=train.sif --module=gpu python3"),
    ],
)
def test_ranks_run_in_a_container_and_find_slurm(job: Job, container: str, options: str) -> None:
    """By a folder that PMIx names to each rank, and that is not inside by itself."""
    inside = f"""
echo "{container} $*" >>"$BIN/calls"
while [ "$1" != python3 ]; do shift; done
exec "$@\""""
    job.add_program(container, inside)
    given = {"image": "train.sif", "container": container, "container_args": ("--nv",)}
    ended = job.start(ranks("finished"), "container", **given)
    assert ended.reason == "finished"
    assert f"{container} {options}" in ended.calls


def test_a_finished_run_does_not_run_again(job: Job) -> None:
    assert job.start(ranks("finished", 3))[:2] == (3, "failed with exit code 3")
    assert job.start(ranks("finished"))[:2] == (0, "finished")  # it may be tried again
    nothing = "nothing to do: the run has finished; use a different run directory for a new one"
    assert job.start("exit 9")[:2] == (0, nothing)
    (job.run / "slurm" / "nodes").write_text("n[1-3]")  # the supervisor did not come to its end
    assert job.start("exit 9")[:2] == (9, "failed with exit code 9")


def test_ranks_save_on_the_signal_and_the_job_is_requeued(job: Job) -> None:
    """The request is in the stop file. A signal to srun would kill the ranks' children."""
    ended = job.start(
        f"kill -USR1 $HPC_DL_SUPERVISOR; {AWAITS_REQUEST}; sleep 0.3; {ranks('saved')}"
    )
    assert ended[:2] == (75, "saved; requeued")
    assert "scontrol requeue 7" in ended.calls
    assert "ExcNodeList" not in ended.calls


def test_the_ranks_are_signaled_if_the_stop_file_cannot_be_written(job: Job) -> None:
    full = 'ln -sf /dev/full "$HPC_DL_STOP_FILE"'
    saves = f"trap '{ranks('saved')}' USR1; kill -USR1 $HPC_DL_SUPERVISOR; while :; do :; done"
    assert job.start(f"{full}; {saves}")[:2] == (75, "saved; requeued")


@pytest.mark.parametrize("code", [0, 1])
def test_a_save_in_a_shell_script_counts_whatever_its_exit_code(job: Job, code: int) -> None:
    """torchrun turns 75 into 1, and the script may go on to a command that succeeds."""
    ended = job.start(f'touch "${{HPC_DL_STOP_FILE%/*}}/saved"; {ranks("finished", code)}')
    assert ended[:2] == (75, "saved; requeued")


def test_a_signal_reaches_ranks_that_are_just_starting(job: Job) -> None:
    """It comes when they run, and the shell has not noted their process id."""
    signals = (
        """set -T; trap '[[ $BASH_COMMAND != "step=\\$!" ]] || """
        """{ trap - DEBUG; until [[ -e $BIN/ready ]]; do :; done; kill -USR1 $$; }' DEBUG"""
    )
    waits = "for _ in $(seq 600); do /bin/sleep 0.1; done; exit 1"
    saves = f"trap '{ranks('saved')}' USR1; touch \"$BIN/ready\"; {waits}"
    assert job.start(saves, setup=(signals,)).reason == "saved; requeued"


def test_a_full_disk_does_not_end_the_supervisor(monkeypatch: pytest.MonkeyPatch) -> None:
    write = os.write
    with open("/dev/full", "wb") as full:
        monkeypatch.setattr(os, "write", lambda _, text: write(full.fileno(), text))
        supervisor.write("saved; requeued")


def test_a_job_that_is_cancelled_is_not_requeued(job: Job) -> None:
    job.answer("state", "JobState=COMPLETING Reason=None PreemptTime=None")
    ended = job.start(ranks("saved"))
    assert ended.reason == "saved; Slurm ends the job"
    assert "requeue" not in ended.calls


def test_a_job_that_could_not_save_in_time_is_requeued(job: Job) -> None:
    """Also where its first rank has finished; not for ever, if it never saves."""
    job.answer("state", TIMED_OUT)
    for _ in range(4):
        ended = job.start(f'printf finished >"$HPC_DL_OUTCOME"; {IGNORES_SIGNALS}')
        assert ended.reason == "reached its time limit before it had saved; requeued"
        assert "scontrol requeue 7" in ended.calls
    assert (
        "giving up after 5 starts in a row without a checkpoint"
        in job.start(IGNORES_SIGNALS).reason
    )


def test_a_script_that_saves_by_itself_is_started_again(job: Job) -> None:
    """No format or place of its checkpoints needs to be known."""
    job.answer("state", TIMED_OUT)
    for _ in range(6):
        assert "; requeued" in job.start(IGNORES_SIGNALS, resumes=True).reason


def test_an_error_after_a_save_is_no_end_where_one_wants_it_so(job: Job) -> None:
    trains = reports("resumes") + reports("trained")
    saves = f"{trains}{reports('saved')}exit 3"
    assert job.start(f"{trains}exit 3", after_errors=True).reason == "failed with exit code 3"
    assert job.start(saves)[:2] == (3, "failed with exit code 3")
    again = job.start(saves, after_errors=True)
    assert again.reason == "failed with exit code 3 after a save; requeued"


#: A rank fails, and srun returns the code of the others, which it has ended for that.
ONE_FAILS = 'ln -s 3 "$HPC_DL_RUN_DIR/slurm/failure"; exit 143'


def test_the_error_of_one_rank_is_no_preemption(job: Job) -> None:
    assert job.start(ONE_FAILS)[:2] == (3, "failed with exit code 3")
    assert job.start("exit 143").reason == f"{STOPPED}; requeued"  # nothing of the last start


def test_the_error_of_a_rank_may_come_from_a_preemption(job: Job) -> None:
    """Slurm has ended its neighbours, or the processes that load its data."""
    job.answer("state", "JobState=RUNNING Reason=None PreemptTime=2026-12-24T12:00:00")
    assert job.start(ONE_FAILS).reason == f"{STOPPED}; requeued"


def test_a_refused_requeue_is_reported(job: Job) -> None:
    (job.bin / "refuses").touch()
    code, reason, calls = job.start(ranks("saved"))
    assert code == 75
    assert "hpc-dl resume" in reason
    assert calls.count("requeue") == 3


@pytest.mark.parametrize(
    ("version", "mode", "by_itself"),
    [("24.05.1", "REQUEUE", False), ("24.05.1", "CANCEL", True), ("22.05.8", "REQUEUE", True)],
)
def test_a_preempted_job_is_requeued_once(
    job: Job, version: str, mode: str, by_itself: bool
) -> None:
    """Newer Slurms requeue it themselves when it ends within its grace time."""
    job.answer("state", "JobState=RUNNING Reason=None PreemptTime=2026-12-24T12:00:00")
    job.answer("config", f"PreemptType = preempt/partition_prio\nSLURM_VERSION = {version}")
    job.answer("partition", f"PartitionName=main PreemptMode={mode}")
    ended = job.start(ranks("saved"))
    assert ended[:2] == (75, "saved; requeued")
    assert ("scontrol requeue 7" in ended.calls) == by_itself


def preempt(job: Job) -> None:
    """Begin the grace time, on a Slurm that requeues the job when it exits."""
    job.answer("state", "JobState=RUNNING Reason=None PreemptTime=2026-12-24T12:00:00")
    job.answer("config", "MaxBatchRequeue = 5\nSLURM_VERSION = 24.11.5")
    job.answer("partition", "PartitionName=main PreemptMode=REQUEUE")


def with_variable(script: str, assignment: str) -> str:
    return script.replace("\n", f"\nexport {assignment}\n", 1)


@pytest.mark.parametrize(("last", "code"), [(ranks("finished"), 0), ("exit 3", 3)])
def test_a_job_requeues_itself_before_slurm_would_hold_it(job: Job, last: str, code: int) -> None:
    scripts = [with_variable(job.render(), f"SLURM_RESTART_COUNT={n}") for n in range(7)]
    preempt(job)
    assert "requeue" not in job.start_script(scripts[2], ranks("saved")).calls
    assert "scontrol requeue 7" in job.start_script(scripts[3], ranks("saved")).calls
    job.answer("state", "JobState=RUNNING Reason=None")
    ended = job.start_script(scripts[4], last)
    # Slurm starts it once more, which must not run the script again. A user's requeue does.
    assert job.start_script(scripts[5], "exit 9")[:2] == (code, ended.reason)
    assert job.start_script(scripts[6], "exit 9").code == (9 if code else 0)


def test_a_preempted_job_is_pending_before_it_excludes_a_node(job: Job) -> None:
    preempt(job)
    calls = job.start(f'echo n2 >"$HPC_DL_RUN_DIR/slurm/slow"; {ranks("saved")}').calls
    assert calls.index("scontrol requeue 7") < calls.index("ExcNodeList=n2")


def test_the_restart_limit_holds_under_parastation(job: Job) -> None:
    script = with_variable(job.render(restarts=3), "SLURM_JOB_RESTART_COUNT=3")
    assert "the limit is 3 restarts" in job.start_script(script, ranks("saved")).reason


def test_only_names_that_slurm_knows_are_excluded(job: Job) -> None:
    names = "printf '%s\\n' 'n1|a.site' 'n2|b' 'n3|c' 'n4|n3'"
    job.add_program("sinfo", f'case "$*" in *--partition*) ;; *) {names} ;; esac')
    excludes = 'echo a b.site n3 unknown >"$HPC_DL_RUN_DIR/slurm/excluded"'
    assert "ExcNodeList=n1,n2,n3\n" in job.start(f"{excludes}; {ranks('unfit', 69)}").calls
    assert job.excluded == ["n1", "n2", "n3"]


@pytest.mark.parametrize(
    ("spare", "fields", "is_excluded"),
    [
        ("", "", False),
        ("n4|a|gpu:h100:4(S:1)|64|500", "", True),
        ("n4|b|gpu:h100:4|128|900", "", True),
        ("n4|a|gpu:v100:4|64|500", "", False),
        ("n4|a|(null)|64|500", "", False),
        ("n4|a|gpu:h100:4|32|500", "", False),
        ("n4|b|gpu:h100:4|64|500", "Features=a", False),
        ("n4|a|gpu:h100:4|64|500", "ReqNodeList=n[1-3]", False),
    ],
)
def test_a_node_is_excluded_only_if_another_can_replace_it(
    job: Job, spare: str, fields: str, is_excluded: bool
) -> None:
    nodes = [f"n{number}|a|gpu:h100:4(S:0-1)|64|500" for number in (1, 2, 3)]
    job.answer("table", "\n".join([*nodes, spare]))
    job.add_program("sinfo", 'case "$*" in *--partition*) cat "$BIN/table" ;; esac')
    job.answer("state", f"JobState=RUNNING Reason=None Partition=gpu {fields}")
    job.answer("silent", "n2")
    ended = job.start("exit 1")
    assert ended.reason == "lost n2; requeued"
    assert ("ExcNodeList=n2" in ended.calls) == is_excluded


def test_a_job_without_a_grace_time_is_requeued_before_it_has_saved(job: Job) -> None:
    """With PreemptMode=CANCEL, Slurm may kill it at any moment."""
    job.answer("state", "JobState=COMPLETING Reason=None PreemptTime=2026-12-24T12:00:00")
    waits = 'until grep -q requeue "$BIN/calls"; do :; done'
    saves = f"kill -TERM $HPC_DL_SUPERVISOR; {AWAITS_REQUEST}; {waits}; {ranks('saved')}"
    ended = job.start(saves)
    assert ended[:2] == (75, "saved; requeued")
    assert ended.calls.count("requeue") == 1


def test_a_silent_node_is_left_out(job: Job) -> None:
    job.answer("silent", "n2")
    slow = 'echo n4 >"$HPC_DL_RUN_DIR/slurm/slow"; '  # as hpc_dl/sync/step_monitor.py does
    ended = job.start(f"{slow}exit 1", exclude="n9")
    assert ended.reason == "lost n2; requeued"
    assert "ExcNodeList=n9,n2,n4" in ended.calls
    job.answer("silent", "n2 n3")  # if it is most of them, the network has failed
    assert job.start("exit 1").reason == "failed with exit code 1"


def test_a_chain_under_a_name_that_others_may_have_is_refused(job: Job) -> None:
    """Its links end those that bear its name."""
    job.name = "train"
    code, reason, calls = job.start("exit 1", "chain")
    assert code == 2
    assert "remove --job-name" in reason
    assert "scancel" not in calls


def test_a_chain_goes_on_with_its_next_job(job: Job) -> None:
    job.answer("pending", "8\n9")
    job.answer("silent", "n2")
    ended = job.start("exit 1", "chain")
    assert ended[:2] == (0, "lost n2; the next job of the chain continues")
    assert "update JobId=8,9 ExcNodeList=n2" in ended.calls
    job.answer("silent", "")
    assert "scancel --state=PENDING --name=job" in job.start("exit 1", "chain").calls
    (job.bin / "pending").write_text("")
    ended = job.start(ranks("saved"), "chain")
    assert ended.code == 75
    assert "no job of the chain is left, so run `hpc-dl resume`" in ended.reason


@pytest.mark.parametrize("template", ["elastic", "released"])
def test_an_elastic_job_goes_on_without_a_node(job: Job, template: str) -> None:
    """Also by the template of the first release, which chose the nodes in a loop."""
    if template == "released":
        template = str(Path(__file__).parents[2] / "golden" / "released" / "elastic.sbatch.j2")
    job.answer("silent", "n2")
    # The second time another node is there.
    second = 'echo >>"$BIN/times"; [ "$(wc -l <"$BIN/times")" = 1 ] && exit 1; '
    ended = job.start(second + ranks("finished"), template, nodes=2, spare_nodes=1)
    assert ended[:2] == (0, "finished")
    assert job.excluded == ["n2"]
    assert "requeue" not in ended.calls
    # The lost node stays silent, and is not to blame for an error of the script.
    (job.run / "slurm" / "outcome").unlink()
    failed = job.start("exit 1", template, nodes=2, spare_nodes=1)
    assert failed[:2] == (1, "failed with exit code 1")
    too_few = job.start("exit 1", template, nodes=3, spare_nodes=0)
    assert too_few.reason == "too few of its nodes are left; requeued"


def test_nodes_are_added_again_after_a_requeue(job: Job) -> None:
    job.add_program("sbatch", 'echo "sbatch $*" >>"$BIN/calls"; echo 12')
    (job.run / "slurm").mkdir(parents=True)
    (job.run / "slurm" / "grow.sbatch").touch()
    (job.run / "slurm" / "grow").write_text("9")
    requeued = job.render().replace("\n", "\nexport SLURM_RESTART_COUNT=1\n", 1)
    ended = job.start_script(requeued, ranks("finished"))
    assert (ended.code, ended.reason) == (0, "finished")
    calls = re.findall("^(scancel .*|sbatch)", ended.calls, re.MULTILINE)
    assert calls == ["scancel 9", "sbatch", "scancel 12"]


def test_a_directory_is_taken_over_from_a_job_that_is_gone_only(job: Job) -> None:
    (job.run / "slurm").mkdir(parents=True)
    owner = job.run / "slurm" / "owner"
    owner.symlink_to("5")
    job.answer("queue", "5 PD\n7 R")  # back in the queue, it still has the directory
    code, reason, _ = job.start(ranks("finished"))
    assert (code, reason.strip()) == (2, f"hpc-dl: job 5 uses {job.run}; wait for it or cancel it")
    job.answer("queue", "55 R\n7 R")
    assert job.start(ranks("finished")).code == 0
    assert not owner.is_symlink()


def test_ranks_learn_that_they_are_not_the_first(job: Job) -> None:
    """Options that say where to begin hold for the first start."""
    writes = 'echo "${HPC_DL_STARTED_BEFORE:-0}" >>"$BIN/before"; exit 1'
    job.start(writes)
    job.start(writes)
    assert (job.bin / "before").read_text().split() == ["0", "1"]


def test_a_job_that_has_diverged_is_not_requeued(job: Job) -> None:
    diverges = 'echo {} >"$HPC_DL_RUN_DIR/diverged.json"; exit 1'
    ended = job.start(diverges, after_errors=True)
    assert ended[:2] == (1, "diverged: the parameters are no longer finite")
    assert "requeue" not in ended.calls
    collapses = """echo '{"symptom": "back to chance"}' >"$HPC_DL_RUN_DIR/diverged.json"; exit 1"""
    assert job.start(collapses, after_errors=True)[:2] == (1, "diverged: back to chance")
    os.utime(job.run / "diverged.json", (1, 1))  # The mark of an earlier start does not count.
    assert job.start("exit 3")[:2] == (3, "failed with exit code 3")
