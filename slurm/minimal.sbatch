#!/bin/bash
#SBATCH --job-name=train
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=4
#SBATCH --gpus-per-node=4
#SBATCH --cpus-per-task=8
#SBATCH --time=04:00:00

# Load modules and activate the Python environment here.

srun --cpus-per-task="$SLURM_CPUS_PER_TASK" python train.py "$@"
