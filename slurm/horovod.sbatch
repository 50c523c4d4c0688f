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
# Load modules and activate the Python environment here.

export HPC_DL_COMM=horovod
# export HPC_DL_STEP_TIMEOUT=3600  # Restart after an hour without a step, even if a rank is busy.
exec hpc-dl supervise srun --cpus-per-task="$SLURM_CPUS_PER_TASK" --gpu-bind=none python3 train.py "$@"
