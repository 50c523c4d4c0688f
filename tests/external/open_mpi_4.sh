#!/bin/sh
# Install conda-forge's Open MPI 4 into the directory $1, where no other test finds it.
set -u
[ -x "$1/bin/mpiexec" ] && exit 0
if ! timeout 600 micromamba create -qy -p "$1" --override-channels -c conda-forge openmpi=4.1.6; then
    rm -f "$1/bin/mpiexec"
    echo "Open MPI 4 could not be installed with micromamba" >&2
    exit 1
fi
