#!/bin/bash
# Build the mock's part for the GPU wheel of TensorFlow in .venv-cuda/tensorflow-gpu, beside that wheel.
set -euo pipefail
cd "$(dirname "$0")"
environment=../../../../.venv-cuda
tensorflow=$environment/tensorflow-gpu/tensorflow
out=$environment/tensorflow-gpu/mock-libraries
site=$(echo $environment/lib/python3*/site-packages)
mkdir -p $out
flags=(-shared -fPIC -Wall -Wno-unused-result -I.. -isystem "$site"/nvidia/cu1?/include
       -isystem "$site/triton/backends/nvidia/include")

build() {  # build LIBRARY SOURCE FLAGS...
    [[ $out/$1 -nt $2 && $out/$1 -nt ../mock.h ]] && return
    g++ "${flags[@]}" "${@:2}" -o $out/new.so
    mv $out/new.so "$out/$1"
}
build libmocktf.so driver.cpp -std=c++20 -O2 -L../build -lmockgpu -Wl,-soname,libmocktf.so -Wl,-Bsymbolic
build libmocktfkernels.so kernels.cpp -std=c++17 -DNDEBUG -DEIGEN_MAX_ALIGN_BYTES=64 -fno-access-control \
    -isystem $tensorflow/include -L$tensorflow -l:libtensorflow_framework.so.2
