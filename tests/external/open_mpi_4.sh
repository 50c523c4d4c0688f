#!/bin/sh
# Install conda-forge's Open MPI 4 into the directory $1, where no other test finds it.
# Where that fails, print why; the tests then skip with this reason.
set -u
[ -x "$1/bin/mpiexec" ] && exit 0
if ! command -v micromamba >/dev/null; then
    echo "Open MPI 4 cannot be installed: micromamba is not on PATH"
elif ! said=$(timeout 600 micromamba create -qy -p "$1" --override-channels -c conda-forge openmpi=4.1.6 2>&1); then
    rm -f "$1/bin/mpiexec"
    echo "Open MPI 4 cannot be installed: $(echo "$said" | grep . | tail -n 1)"
fi
