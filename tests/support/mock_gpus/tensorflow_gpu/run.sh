#!/bin/bash
# Run a command of .venv-cuda with TensorFlow's GPU wheel, and mock GPUs for it and torch: run.sh COMMAND...
here=$(cd "$(dirname "$0")" && pwd)
environment=${here%/tests/support/*}/.venv-cuda
libraries=$environment/tensorflow-gpu/mock-libraries
[[ -e $libraries/libmocktfkernels.so ]] || { echo "Run 'make mock-tensorflow' first." >&2; exit 1; }
export PYTHONPATH=${PYTHONPATH:+$PYTHONPATH:}$environment/tensorflow-gpu
# LD_PRELOAD cannot hold a path with spaces.
export LD_LIBRARY_PATH=$libraries${LD_LIBRARY_PATH:+:$LD_LIBRARY_PATH}
# oneDNN's CPU kernels expect graphs that were rewritten for them.
export TF_ENABLE_ONEDNN_OPTS=0
# shellcheck disable=SC2016
exec "$here/../run.sh" bash -c 'LD_PRELOAD=libmocktf.so:$LD_PRELOAD exec "$@"' - "$@"
