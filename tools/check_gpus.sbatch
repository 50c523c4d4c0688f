#!/bin/bash
# Run the stages of `make test-gpu` on a cluster's node, and then check two nodes together and
# compare their step times with DDP's. Activate an environment with a GPU build of torch and the
# extras jobs and test. Then run
#     sbatch [--account=... --partition=...] tools/check_gpus.sbatch [ARGUMENTS OF check_gpus.py]
# at the top of a clone that both nodes share. Nothing is installed or downloaded.
# Without an mpirun, the device tests run over torch, and those of MPI and Horovod are skipped.
# With a GPU build of TensorFlow, they test it over MPI and torch's NCCL, and also over Horovod's
# after `make gpu-horovod GPU_PYTHON=python3`.
# srun uses the site's MPI plugin; SLURM_MPI_TYPE selects another one from `srun --mpi=list`.
# Attach gpu-report-JOB.txt to a bug report. It contains host names and paths.
#SBATCH --nodes=2 --ntasks-per-node=2 --gpus-per-node=2 --cpus-per-task=8
#SBATCH --time=01:00:00 --no-requeue --job-name=gpu-report --output=gpu-report-%j.txt

[[ -f tools/check_gpus.py ]] || { echo "Submit this script from the top of a clone of hpc_dl."; exit 2; }
python3 -c 'import hpc_dl, pytest, torch' || { echo "Activate the environment before sbatch."; exit 2; }
export SLURM_EXPORT_ENV=ALL

date; git describe --always --dirty; srun --version
python3 -W ignore -m torch.utils.collect_env
exec python3 tools/check_gpus.py --all-nodes "$@"
