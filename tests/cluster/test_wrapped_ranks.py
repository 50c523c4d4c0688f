"""Ranks that attach themselves to `hpc-dl supervise`, and programs that must not be disturbed."""

import re
from pathlib import Path

import pytest
from sbatch_jobs import C10D, DDP, NUMPY, Job, preempt_all, submit
from slurm_cluster import Cluster
from waiting import wait_until

from hpc_dl.health.restarts import read_restarts

pytestmark = [pytest.mark.system, pytest.mark.needs("slurm")]

WARNED = "--signal=B:USR1@300"
WRAPPED = 'srun bash -c "python train.py $1; exit \\$?"'
TORCHRUN = "torchrun --standalone --nproc_per_node 2"
#: Counts its signals. With a second argument, it becomes a rank.
COUNTS = """\
signals = []
signal.signal(signal.SIGUSR1, lambda *_: signals.append(1))
if sys.argv[2:]:
    from hpc_dl import world
    world.init_framework()
say("ready", start)
while not (start or signals):
    time.sleep(0.1)
time.sleep(0 if start else 8)
say("signals", len(signals))
"""


def causes(job: Job) -> list[tuple[str, str]]:
    return [(one.cause, one.action) for one in read_restarts(job.run)]


@pytest.mark.promise("hpc-dl supervise srun python train.py")
def test_the_prefix_alone_survives_a_time_limit_and_a_hang(
    cluster: Cluster, tmp_path: Path
) -> None:
    line = f'@ srun bash -c "torchrun {C10D} train.py $1" 2>&1 | tee -a copy.txt\necho END'
    more = {"slow_starts": 1, "HPC_DL_HANG_TIMEOUT": "30"}
    job = submit(cluster, tmp_path / "job", line, DDP, "--time=2", **more)
    control = submit(cluster, tmp_path / "control", "srun python train.py 0", DDP)
    (job.folder / "hang").touch()
    job.wait_for("; requeued")
    job.set_time_limit(60)
    job.ends_as("COMPLETED", 1)
    assert causes(job) == [("stop", "requeue"), ("hang", "restart")]
    assert f"resuming after step {job.saved_steps()[0]}," in job.log
    assert "SIGUSR1, 1 time" in job.log
    assert job.log.count("END") == 1
    control.ends_as("COMPLETED", 0)
    assert job.weights("") == control.weights("")


@pytest.mark.slow
def test_the_clock_asks_only_those_who_need_it(cluster: Cluster, tmp_path: Path) -> None:
    def start(name: str, line: str, source: str, *options: str) -> Job:
        line += "\necho END $?"
        return submit(cluster, tmp_path / name, line, source, "--time=1", *options, slow_starts=1)

    ends_late = "\ntime.sleep(began + 52 - time.time()); say('done')"
    joins = "began = time.time()\nfrom hpc_dl import world\nworld.init_framework()"
    handles = "began = time.time()\nsignal.signal(signal.SIGUSR1, lambda *_: sys.exit(9))"
    own = start("own", "@ srun python train.py $1", COUNTS)
    unjoined = start("unjoined", f"@ {WRAPPED}", COUNTS)
    checkpointer = start("checkpointer", f"@ {WRAPPED}", NUMPY)
    extended = start("extended", "@ srun python train.py", handles + ends_late)
    final = start("final", "@ srun python train.py", handles + ends_late, "--no-requeue")
    rank = start("rank", f"@ {WRAPPED}", joins + ends_late)
    plain = start("plain", f"@ {WRAPPED}", "began = time.time()" + ends_late)
    failing = start("failing", f"@ {WRAPPED}", "sys.exit(3)")
    extended.wait_for("running")
    extended.set_time_limit(10)

    for job in (extended, final, rank, plain):
        job.ends_as("COMPLETED", 0)
        assert "done" in job.log
    for job in (own, unjoined, checkpointer):
        job.ends_as("COMPLETED", 1)
        assert re.findall(r"END \d+", job.log) == ["END 0"], job.log
    assert "signals 1" in own.log
    assert "signals 1" in unjoined.log
    assert "as the job's time is nearly over" in checkpointer.log
    assert "END 3" in failing.log


@pytest.mark.slow
def test_with_exec_only_the_batch_scripts_own_signal_reaches_a_handler(
    cluster: Cluster, tmp_path: Path
) -> None:
    # The clock would ask at 0:45.
    source = (
        "signal.signal(signal.SIGUSR1, lambda *_: say('progress'))\n"
        "while subprocess.getoutput('squeue -h -o %M -j $SLURM_JOB_ID') < '0:52':\n"
        "    time.sleep(0.5)"
    )
    job = submit(cluster, tmp_path, "exec @ srun python train.py", source, "--time=1")
    job.ends_as("COMPLETED", 0)
    assert "progress" not in job.log


@pytest.mark.slow
def test_cancel_saves_without_exec(cluster: Cluster, tmp_path: Path) -> None:
    job = submit(cluster, tmp_path, f"@ {WRAPPED}", NUMPY, slow_starts=1)
    job.wait_for("ready 0")
    job.hpc_dl("cancel")
    job.ends_as("CANCELLED", 0)
    assert len(job.saved_steps()) == 1, job.log


@pytest.mark.slow
def test_a_rank_is_signaled_once(cluster: Cluster, tmp_path: Path) -> None:
    forwards = (
        "python train.py $1 $2 & rank=$!\ntrap 'echo trapped; kill -USR1 $rank' USR1\n"
        "wait $rank || wait $rank"
    )
    jobs = []
    for name, line in {
        "trap": "srun bash wrapper.sh 0 join",
        "no trap": "srun bash -c 'python train.py 0 join; true'",
        "never joins": "srun bash -c 'python train.py 0; true'",
        "worker": "srun python train.py 0 join",
    }.items():
        (tmp_path / name).mkdir()
        (tmp_path / name / "wrapper.sh").write_text(forwards)
        jobs.append(submit(cluster, tmp_path / name, f"exec @ {line}", COUNTS, WARNED))
    for job in jobs:
        job.warn()
    for job in jobs:
        job.ends_as("COMPLETED", 1)
        assert re.findall(r"signals (\d)", job.log) == ["1", "0"], job.log
        assert ("no process of this job has attached" in job.log) == ("never" in job.folder.name)
    assert "trapped" in jobs[0].log


@pytest.mark.slow
def test_a_script_that_finishes_after_the_warning_does_not_train_again(
    cluster: Cluster, tmp_path: Path
) -> None:
    source = "from hpc_dl import world\nworld.init_framework()\nwait_for_warning()"
    job = submit(cluster, tmp_path, f"exec @ {WRAPPED}", source, WARNED)
    job.warn()
    job.ends_as("COMPLETED", 0)


def spawned(source: str) -> str:
    """Return a script that runs ``source`` under `mp.spawn`, and then removes the checkpoint."""
    body = "".join(f"    {line}\n" for line in source.splitlines())
    return (
        "def main(rank):\n    os.environ.update(RANK=str(rank), WORLD_SIZE='2')\n"
        f"{body}if __name__ == '__main__':\n    import torch.multiprocessing as mp\n"
        "    mp.spawn(main, nprocs=2)\n    if start >= int(sys.argv[1]): os.remove('last.pt')"
    )


@pytest.mark.slow
def test_the_ranks_of_mp_spawn_save_and_are_watched(cluster: Cluster, tmp_path: Path) -> None:
    line = "exec @ --hang-timeout 20 python train.py $1"
    job = submit(cluster, tmp_path, line, spawned(DDP), WARNED, "--nodes=1", slow_starts=1)
    (tmp_path / "hang").touch()
    job.warn()
    job.ends_as("COMPLETED", 1)
    assert f"resuming after step {job.saved_steps()[0]}," in job.log
    assert read_restarts(job.run)[-1][1:3] == ("hang", "restart")
    assert read_restarts(job.run)[-1].rank == 1


@pytest.mark.slow
def test_an_abort_under_mp_spawn_restarts_the_job(cluster: Cluster, tmp_path: Path) -> None:
    """Rank 0 outlives the SIGTERM of its parent, and then loses its peer."""
    source = DDP.replace("time.sleep(1000)", "os.abort()").replace("SIGUSR1,", "SIGTERM,")
    (tmp_path / "hang").touch()
    job = submit(
        cluster, tmp_path, "ulimit -c 0; @ --resumes python train.py 0", spawned(source), "-N1"
    )
    job.ends_as("COMPLETED", 0)
    assert causes(job) == [("device error", "restart")]


@pytest.mark.slow
def test_an_idle_server_does_not_end_the_training(cluster: Cluster, tmp_path: Path) -> None:
    """An inference engine creates a process group, as a child of the script or beside it."""
    server = (
        "import time, torch.distributed as dist\n"
        "dist.init_process_group('gloo', store=dist.HashStore(), rank=0, world_size=1)\n"
        "open('serving', 'w').close(); time.sleep(1000)"
    )
    source = """\
import torch
optimizer = torch.optim.SGD([torch.ones(1, requires_grad=True)], 0.1)
server = subprocess.Popen([sys.executable, "server.py"])
while not os.path.exists("serving"): optimizer.step(); time.sleep(0.1)
for _ in range(300): optimizer.step(); time.sleep(0.1)
assert server.poll() is None
server.kill()"""
    jobs = []
    for name, line in {"child": "python train.py", "beside": "sh -c 'python train.py'"}.items():
        (tmp_path / name).mkdir()
        (tmp_path / name / "server.py").write_text(server)
        jobs.append(submit(cluster, tmp_path / name, f"@ --hang-timeout 15 {line}", source, "-N1"))
    for job in jobs:
        job.ends_as("COMPLETED", 0)
        assert causes(job) == []


@pytest.mark.slow
def test_a_wrapped_script_of_ours_is_restarted_although_its_steps_are_not_counted(
    cluster: Cluster, tmp_path: Path
) -> None:
    source = "from hpc_dl import world\nworld.init_framework()\n"
    source += "time.sleep(0 if 'HPC_DL_STARTED_BEFORE' in os.environ else 100)"
    job = submit(cluster, tmp_path, f"@ --hang-timeout 10 {WRAPPED}", source)
    job.ends_as("COMPLETED", 0)
    assert causes(job) == [("hang", "restart")]


@pytest.mark.slow
def test_no_stage_builds_on_one_that_has_hung(cluster: Cluster, tmp_path: Path) -> None:
    (tmp_path / "hang").touch()
    (tmp_path / "stages.sh").write_text(
        f"{TORCHRUN} train.py 0\nmkdir -p next; cd next; {TORCHRUN} ../train.py 0\ntrue"
    )
    job = submit(
        cluster, tmp_path, "@ --resumes --hang-timeout 20 bash stages.sh", DDP, "--nodes=1"
    )
    job.ends_as("COMPLETED", 0)
    assert causes(job) == [("hang", "restart")]
    assert [part.count("ready 0") for part in job.log.split("; restarting")] == [1, 2], job.log


@pytest.mark.slow
@pytest.mark.needs("lightning")
def test_lightning_does_not_load_the_requeue_checkpoint_of_another_task(
    cluster: Cluster, tmp_path: Path
) -> None:
    """`fit` chooses its checkpoint before it creates the process group."""
    source = """\
import pytorch_lightning as pl, torch
task = int(os.environ["SLURM_ARRAY_TASK_ID"])
class Model(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.ones(1))
        self.register_buffer("task", torch.tensor(task))
    def on_train_start(self): say("ready", start, "own" if self.task == task else "foreign")
    def training_step(self, batch): time.sleep(0 if start else 0.5); return self.weight.sum()
    def configure_optimizers(self): return torch.optim.SGD(self.parameters(), 0.1)
options = dict(logger=False, enable_checkpointing=False, enable_progress_bar=False)
pl.Trainer(strategy="ddp", devices=1, max_epochs=1, **options).fit(Model(), range(1000))"""
    line = "exec @ torchrun --standalone train.py"
    job = submit(cluster, tmp_path, line, source, WARNED, "-N1", "--array=0-1", "-o", "t%a-%A.log")
    job.wait_for("ready 0", times=2)
    job.warn()
    job.wait_for("ready 1", times=2)
    assert job.log.count("Lightning has saved") == 2, job.log
    assert "foreign" not in job.log


@pytest.mark.slow
def test_a_node_is_excluded_although_the_requeue_kills_the_shell(
    cluster: Cluster, tmp_path: Path
) -> None:
    faulty = 'echo "$SLURMD_NODENAME" >"$HPC_DL_RUN_DIR/slurm/excluded"; exit 75'
    line = f"@ sh -c 'hostname; [ $SLURM_RESTART_COUNT ] || {{ {faulty}; }}'"
    job = submit(cluster, tmp_path, line, "", "--nodes=1", "--partition=main")
    job.ends_as("COMPLETED", 1)
    first, second = re.findall(r"started on (\w+)", job.log)
    assert f"ExcNodeList={first}" in cluster.slurm("scontrol", "show", "job", job.id)
    assert second != first


@pytest.mark.slow
def test_later_commands_do_not_run_beside_a_training_that_is_given_up(
    cluster: Cluster, tmp_path: Path
) -> None:
    """The log of earlier starts without a save makes this one the last."""
    (tmp_path / "run/slurm").mkdir(parents=True)
    (tmp_path / "run/slurm/unsaved").write_text("1 0\n" * 4)
    line = "@ --run-dir run srun python train.py\necho END"
    job = submit(cluster, tmp_path, line, "time.sleep(1000)", "--time=1")
    job.ends_as("TIMEOUT", 0)
    assert "giving up after 5 starts" in job.log
    assert "END" not in job.log


@pytest.mark.slow
@pytest.mark.parametrize("skips", [False, True])
def test_each_fold_of_a_shell_script_is_trained_to_its_end(
    cluster: Cluster, tmp_path: Path, skips: bool
) -> None:
    """The second fold is stopped. Without `set -e`, the script would go on to the third."""
    skip = "[ -e done ] || " if skips else ""
    (tmp_path / "folds.sh").write_text(
        "for fold in 0 1 2; do (mkdir -p fold$fold; cd fold$fold; echo fold $fold\n"
        f"{skip}{TORCHRUN} ../train.py $((fold == 1)); [ $fold = 0 ] && touch done; true) done"
    )
    job = submit(cluster, tmp_path, "exec @ bash folds.sh", DDP, WARNED, "--nodes=1")
    job.wait_for("ready 0", times=2)
    job.warn()
    job.ends_as("COMPLETED", 1)
    before, after = job.log.split("; requeued")
    assert before.count("ready 0") == 2, job.log
    assert len(set(re.findall(r"weights (\w+)", job.log))) == 1
    assert after.count("weights") == 3 - skips, job.log


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["1 / 0", "time.sleep(1000)"])
def test_torchrun_may_restart_its_ranks(cluster: Cluster, tmp_path: Path, fault: str) -> None:
    # Without a prefix, the second attempt would find the addresses of the first in the store.
    source = DDP.replace("time.sleep(1000)", fault).replace(
        'dist.init_process_group("gloo")',
        'store, rank, size = next(dist.rendezvous("env://"))\n'
        'store = dist.PrefixStore(os.environ["TORCHELASTIC_RESTART_COUNT"], store)\n'
        'dist.init_process_group("gloo", store=store, rank=rank, world_size=size)',
    )
    (tmp_path / "hang").touch()
    line = f"@ --resumes --hang-timeout 20 {TORCHRUN} --max-restarts 1 train.py 0"
    job = submit(cluster, tmp_path, line, source, "--nodes=1")
    job.ends_as("COMPLETED", 0)
    assert job.log.count("weights") == 1, job.log
    assert job.status()["state"] == "finished"


@pytest.mark.slow
@pytest.mark.parametrize("prefix", ["srun python", "srun bash -c 'python $0 $1; exit $?'"])
def test_an_abort_after_a_save_restarts_the_job(
    cluster: Cluster, tmp_path: Path, prefix: str
) -> None:
    def start(name: str, step: int, words: str = "") -> Job:
        line = f"ulimit -c 0; set -o pipefail; @ {prefix} train.py 0 2>&1 | tee copy.txt"
        abort = (
            f"if (step, world.rank(), begin) == ({step}, 1, 0): "
            f"time.sleep(2); print({words!r}, file=sys.stderr); os.abort()\n        "
        )
        source = NUMPY.replace('"checkpoints"', '"checkpoints", every_steps=20')
        source = source.replace("checkpoint.step(", abort + "checkpoint.step(")
        return submit(cluster, tmp_path / name, line, source, "--error=%x-%j.err")

    late = start("late", 50, "Segmentation fault from GPU at 0xff00, aborting.")
    early = start("early", 5)
    assertion = start("assertion", 50, "block: [0,0,0], thread: [1,0,0] Assertion `t < n` failed.")
    late.ends_as("COMPLETED", 0)
    assert causes(late) == [("device error", "restart")]
    for job in (early, assertion):
        job.ends_as("FAILED", 0)
        assert causes(job) == [("error", "end")]


@pytest.mark.slow
def test_torchrun_waits_for_a_long_save(cluster: Cluster, tmp_path: Path) -> None:
    source = DDP.replace("signal.SIGUSR1,", "signal.SIGTERM,").replace(
        "    if (stop or", "    time.sleep(40 if stop else 0)\n    if (stop or"
    )
    job = submit(cluster, tmp_path, f"exec @ --resumes srun torchrun {C10D} train.py 1", source)
    job.wait_for("ready 0")
    preempt_all(cluster)
    job.wait_for("weights")
    assert f"resuming after step {job.saved_steps()[0]}," in job.log


@pytest.mark.slow
def test_a_wrapper_script_outlives_sigterm(cluster: Cluster, tmp_path: Path) -> None:
    (tmp_path / "wrapper.sh").write_text("python train.py\necho next stage")
    source = """\
signal.signal(signal.SIGTERM, lambda *_: (time.sleep(3), say("saved"), sys.exit()))
say("ready"); time.sleep(600)"""
    header = ("--nodes=1", "--partition=bound", "--gpus-per-node=0")
    job = submit(cluster, tmp_path, "exec @ srun bash wrapper.sh", source, *header)
    job.wait_for("ready")
    cluster.slurm("scancel", job.id)
    job.ends_as("CANCELLED", 0)
    assert "saved\n" in job.log
    assert "next stage" not in job.log


@pytest.mark.slow
@pytest.mark.parametrize(("lost", "said"), [("h1", ""), ("h4", "not excluding h4")])
def test_a_job_that_needs_its_whole_partition_survives_a_reboot(
    cluster: Cluster, tmp_path: Path, lost: str, said: str
) -> None:
    """The batch node, h1, comes back with the stale socket of the step that it was running."""
    # Without GPUs, the supervisor requeues the job before Slurm has noticed the failure.
    options = ("--nodes=4", "--gpus-per-node=0")
    job = submit(cluster, tmp_path, f"exec @ {WRAPPED}", NUMPY, *options, slow_starts=1)
    job.wait_for("ready 0")
    cluster.power_off(lost)
    try:
        show = ("scontrol", "show", "job", job.id)
        assert wait_until(lambda: "JobState=PENDING" in cluster.slurm(*show), 120)
    finally:
        cluster.power_on(lost)
    job.wait_for_end()
    assert "on 4 ranks" in job.log, job.log
    assert said in job.log


@pytest.mark.slow
def test_a_job_with_no_kill_does_not_wait_for_its_end(cluster: Cluster, tmp_path: Path) -> None:
    job = submit(cluster, tmp_path, "@ srun python train.py $1", NUMPY, "--no-kill", slow_starts=1)
    job.wait_for("ready 0")
    lost = job.nodes()[1]
    cluster.power_off(lost)
    try:
        job.wait_for("; requeued")
        job.ends_as("COMPLETED", 1)
    finally:
        cluster.power_on(lost)


@pytest.mark.slow
def test_the_log_names_what_the_job_lacks(cluster: Cluster, tmp_path: Path) -> None:
    erased = submit(cluster, tmp_path / "a", "@ srun python train.py", "", "--open-mode=truncate")
    kept = submit(cluster, tmp_path / "b", "@ srun python train.py", "")
    for job in (erased, kept):
        job.ends_as("COMPLETED", 0)
        assert ("--open-mode=append" in job.log) == (job is erased)
        assert (job.run / "all-starts.log").exists() == (job is erased)
        assert "--signal" not in job.log  # It would kill this job.
