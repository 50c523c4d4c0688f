#!/bin/bash
#SBATCH --job-name=train
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=4
#SBATCH --gpus-per-node=4
#SBATCH --cpus-per-task=8
#SBATCH --time=04:00:00
#SBATCH --signal=B:USR1@300
#SBATCH --requeue
#SBATCH --output=%x-%j.log
#SBATCH --open-mode=append

trap '' USR1  # An early warning must not kill the job during its setup.
# Activate an environment with hpc_dl here. The image needs hpc_dl and your framework.

# export HPC_DL_STEP_TIMEOUT=3600  # Restart after an hour without a step, even if a rank is busy.

# shellcheck disable=SC2016  # MPI needs these directories, whose names differ between nodes.
start='exec apptainer exec --bind="$PWD,$HPC_DL_RUN_DIR,${TMPDIR:-/tmp}${PMIX_SERVER_TMPDIR:+,$PMIX_SERVER_TMPDIR}" "$@"'
exec hpc-dl supervise srun --cpus-per-task="$SLURM_CPUS_PER_TASK" --gpu-bind=none \
    bash -c "$start" bash --nv train.sif python3 train.py "$@"
