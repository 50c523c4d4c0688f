#!/bin/bash
#SBATCH --job-name=train --nodes=2 --ntasks-per-node=2 --time=04:00:00
#SBATCH --signal=B:USR1@300 --requeue --open-mode=append

exec hpc-dl supervise srun python train.py
