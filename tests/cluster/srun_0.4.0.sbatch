#!/bin/bash
# Train with srun, save before the time limit, and requeue.
# Edit the top, and run `sbatch srun.sbatch [ARGUMENTS]` in a directory that all nodes share.
#SBATCH --nodes=2 --ntasks-per-node=4 --gpus-per-node=4 --cpus-per-task=8
#SBATCH --time=04:00:00 --signal=B:USR1@300
#SBATCH --job-name=train --requeue --output=%x-%j.log --open-mode=append

script=(train.py "$@")
mpi=pmix  # the plugin for your MPI, from `srun --mpi=list`
max_requeues=20
HPC_DL_RUN_DIR=$(realpath -m "${HPC_DL_RUN_DIR:-runs/$SLURM_JOB_NAME-$SLURM_JOB_ID}")  # metrics and hang reports
setup() {  # load modules and activate the Python environment here
    export OMP_NUM_THREADS=${SLURM_CPUS_PER_TASK:-1} PYTHONUNBUFFERED=1 SLURM_EXPORT_ENV=ALL
}

# Slurm's warning would kill the script's child processes, so the ranks get it through a file.
requeues=${SLURM_RESTART_COUNT:-${SLURM_JOB_RESTART_COUNT:-0}}
state=$HPC_DL_RUN_DIR/.start-$SLURM_JOB_ID-$requeues
export HPC_DL_RUN_DIR HPC_DL_STOP_FILE=$state/ranks/stop HPC_DL_OUTCOME=$state/outcome
mkdir -p "$state/ranks" && touch "$HPC_DL_STOP_FILE" "$HPC_DL_OUTCOME" || exit
trap 'echo "$(kill -l USR1) $(date +%s)" >>"$HPC_DL_STOP_FILE"' USR1
trap : TERM  # after scancel, wait for the ranks
trap 'rm -rf "$state"' EXIT
((requeues)) && export HPC_DL_STARTED_BEFORE=1  # protects checkpoints that the script does not load
set -e; setup; set +e  # a failed command ends the job only in `setup`

srun --mpi="$mpi" --cpus-per-task="${SLURM_CPUS_PER_TASK:-1}" --gpu-bind=none --kill-on-bad-exit=1 --wait=0 \
    python3 -m hpc_dl.launch.worker "${script[@]}" &
while kill -0 $! 2>/dev/null; do  # a launcher may hang after an error, so it then gets 120 seconds
    sleep 1; [[ -e $state/error ]] && (((failed = ${failed:-0} + 1) > 120)) && kill -KILL $!
done
wait $! || exit

fail() { echo "not requeued: $1" >&2; exit 1; }
job=${SLURM_ARRAY_JOB_ID:-$SLURM_JOB_ID}${SLURM_ARRAY_TASK_ID:+_$SLURM_ARRAY_TASK_ID}
grep -qx finished "$HPC_DL_OUTCOME" && exit 0
grep -qxE 'saved|stopped' "$HPC_DL_OUTCOME" || fail "the script has neither finished nor saved"
grep -qs '"from scratch"' "$HPC_DL_RUN_DIR/saves.jsonl" && fail "the script has started from scratch"
((requeues < max_requeues)) || fail "the job has reached max_requeues=$max_requeues"
trap - TERM  # Slurm ends a requeued job with this signal
for pause in 0 5 15 30; do  # a busy controller may not answer
    if sleep "$pause" && status=$(squeue -h -t all -j "$job" -o %T); then
        [[ $status == RUNNING ]] || fail "the job is $status"
        scontrol requeue "$job" && exit 0
    fi
done
fail "Slurm's commands have failed"
