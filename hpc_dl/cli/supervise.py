"""``hpc-dl supervise``: make a user's own batch job save, restart and requeue itself."""

import os
import signal
from pathlib import Path

import click

from hpc_dl.cli.options import as_horovod_option, resumes_option, step_timeout_option
from hpc_dl.cluster.launcher_env import AS_HOROVOD, HANG_TIMEOUT, RUN_DIR, STEP_TIMEOUT
from hpc_dl.errors import OptionError
from hpc_dl.health.settings import DEFAULT_HANG_TIMEOUT, check_timeout
from hpc_dl.launch.slurm.settings import Settings
from hpc_dl.launch.slurm.supervised_run import supervise


@click.command("supervise", context_settings={"allow_interspersed_args": False})
@click.argument("words", nargs=-1, required=True, type=click.UNPROCESSED, metavar="COMMAND...")
@click.option("-m", "is_module", is_flag=True, help="COMMAND begins with a Python module.")
@click.option(
    "--run-dir",
    type=click.Path(file_okay=False, path_type=Path),
    envvar=RUN_DIR,
    help="The run directory, which all nodes must share and a requeue must not change. A relative "
    "path is resolved after the batch script's cd. Default: $HPC_DL_RUN_DIR, or runs/NAME-JOB.",
)
@click.option(
    "--hang-timeout",
    type=click.FloatRange(min=0),
    default=DEFAULT_HANG_TIMEOUT,
    show_default=True,
    metavar="SECONDS",
    envvar=HANG_TIMEOUT,
    help="Restart a job that has made no progress for this long. With 0, hangs are only diagnosed.",
)
@step_timeout_option
@resumes_option
@click.option(
    "--restarts",
    type=click.IntRange(min=0),
    default=Settings.restarts,
    show_default=True,
    metavar="N",
    help="The maximum number of requeues and restarts.",
)
@click.option(
    "--spare-nodes",
    type=click.IntRange(min=0),
    default=0,
    metavar="N",
    help="Hold back N of the job's nodes, and restart on one of them instead of requeuing when a "
    "node fails. Needs srun, and `#SBATCH --no-kill`.",
)
@as_horovod_option
def command(
    words: tuple[str, ...],
    is_module: bool,
    run_dir: Path | None,
    hang_timeout: float,
    restarts: int,
    spare_nodes: int,
    as_horovod: bool,
    step_timeout: float = 0.0,
    resumes: bool = False,
) -> None:
    """Run the training of your own batch script, and restart it when it is interrupted.

    Put `hpc-dl supervise` before the script's srun, mpirun or torchrun command. The job then saves
    before its time limit and is requeued, as it is after a node failure. It restarts after a hang
    or a device error. `status`, `logs`, `cancel` and `report` take its ID.

    A script with its own save and load code needs --resumes for that.

    A rank is the process that calls hvd.init() or init_process_group(), whatever shells,
    containers or launchers lie in between. If COMMAND is only a script with its arguments, srun
    starts one rank per task.

    \b
    To save on a preemption too, write `exec hpc-dl supervise ...` and add:
      #SBATCH --signal=B:USR1@300

    \b
    Examples:
      hpc-dl supervise srun python train.py --epochs 90
      hpc-dl supervise --resumes srun python train_ddp.py
      hpc-dl supervise --hang-timeout 600 mpirun python train.py
      hpc-dl supervise srun torchrun --nnodes 2 ... train.py
      hpc-dl supervise srun apptainer exec --nv train.sif python3 train.py
      hpc-dl supervise --spare-nodes 1 srun python train.py
      hpc-dl supervise train.py
    """
    name, equals, _ = words[0].partition("=")
    if name.isidentifier() and equals:  # The value may be a secret.
        raise OptionError(f"{name}=... is not a command; export {name} in an earlier line")
    check_timeout("--step-timeout", step_timeout)
    environ = dict(os.environ)
    if step_timeout or STEP_TIMEOUT in environ:
        environ[STEP_TIMEOUT] = f"{step_timeout:g}"
    environ[HANG_TIMEOUT] = f"{hang_timeout:g}"
    if as_horovod:
        environ[AS_HOROVOD] = "1"
    if is_module:
        words = ("-m", *words)
    # A warning that arrives from now on waits for the supervisor, which replaces this process.
    blocked = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
    try:
        supervise(words, run_dir, restarts, environ, spare_nodes, resumes)
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, blocked)
