#!/bin/bash
# Run the checks of `make test-gpu` on a cluster, and compare step times with DDP's on two nodes.
# Activate an environment with a GPU build of torch and the extras jobs and test. Then run
#     sbatch [--account=... --partition=...] tools/check_gpus.sbatch [PYTEST ARGUMENTS]
# at the top of a clone that both nodes share. Nothing is installed or downloaded.
# Without an mpirun, the device tests run over torch, and those of MPI and Horovod are skipped.
# With a GPU build of TensorFlow, they test it over MPI and torch's NCCL, and also over Horovod's
# after `make gpu-horovod GPU_PYTHON=python3`.
# srun uses the site's MPI plugin; SLURM_MPI_TYPE selects another one from `srun --mpi=list`.
# Attach gpu-report-JOB.txt to a bug report. It contains host names and paths.
#SBATCH --nodes=2 --ntasks-per-node=2 --gpus-per-node=2 --cpus-per-task=4
#SBATCH --time=01:00:00 --no-requeue --job-name=gpu-report --output=gpu-report-%j.txt

[[ -f benchmarks/gpu.py ]] || { echo "Submit this script from the top of a clone of hpc_dl."; exit 2; }
python3 -c 'import hpc_dl, pytest, torch' || { echo "Activate the environment before sbatch."; exit 2; }
export OMP_NUM_THREADS=$SLURM_CPUS_PER_TASK PYTHONUNBUFFERED=1 SLURM_EXPORT_ENV=ALL NCCL_DEBUG=${NCCL_DEBUG:-WARN}

check() {  # check TITLE MINUTES COMMAND...; a failure or a hang does not prevent the later checks
    echo "=== $1"
    timeout --foreground --kill-after=90 "$2m" "${@:3}"
    case $? in
        0) summary+=("passed: $1") ;;
        124) summary+=("FAILED: $1 (timed out)"); failed=1 ;;
        *) summary+=("FAILED: $1 (exit code $?)"); failed=1 ;;
    esac
}
ranks=(srun --cpus-per-task="$SLURM_CPUS_PER_TASK" --gpu-bind=none --kill-on-bad-exit=1 --wait=0)
# The tests start their own ranks on one node, so they must not see the allocation.
# shellcheck disable=SC2016
alone=(srun --mpi=none --nodes=1 --ntasks=1 --ntasks-per-node=1 --gpu-bind=none
    --cpus-per-task=$((SLURM_CPUS_PER_TASK * SLURM_NTASKS_PER_NODE))
    bash -c 'unset "${!SLURM_@}" NCCL_DEBUG; exec "$@"' -)

date; git describe --always --dirty; srun --version
check "versions and hardware" 2 "${alone[@]}" python3 -W ignore -m torch.utils.collect_env
check "installation" 4 "${alone[@]}" python3 -m hpc_dl.cli doctor
check "nodes and network" 4 "${ranks[@]}" python3 -m hpc_dl.cli preflight \
    --ranks="$SLURM_NTASKS" --script=benchmarks/gpu.py
# TINY=1 shrinks the models, for mock GPUs.
check "step times beside DDP" 12 "${ranks[@]}" python3 -m hpc_dl.launch.worker benchmarks/gpu.py ${TINY:+--tiny}
if python3 -c 'from hpc_dl.comm.cuda_builds import cuda_major; exit(not cuda_major("tensorflow"))'; then
    horovod=$(python3 -c 'import sys; print(sys.prefix)')/lib/horovod-tensorflow/site-packages
    check "Keras on TensorFlow" 3 env KERAS_BACKEND=tensorflow PYTHONPATH="$horovod${PYTHONPATH:+:$PYTHONPATH}" \
        "${ranks[@]}" python3 -m hpc_dl.launch.worker tests/support/keras_on_gpus.py
fi
# After SIGINT, pytest still prints the failures that it has seen.
check "device tests" 35 "${alone[@]}" timeout --signal=INT 33m \
    python3 -m pytest --device=gpu --tb=short "$@"

printf '%s\n' "=== Summary" "${summary[@]}"
exit "${failed:-0}"
