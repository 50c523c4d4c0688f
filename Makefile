# Main targets:
#   make demo    install, and train a model on two ranks; needs no compiler, and takes a few minutes
#   make test    lint, type checks, unit tests, and tests on real ranks
# Variables:
#   PYTHON3      the Python (3.11 or newer) that creates .venv
#   PIP_ARGS     more arguments for every `pip install`. Where the package index's torch is a
#                CUDA build and this machine has no GPU, name PyTorch's CPU index here:
#                    make demo PIP_ARGS='--extra-index-url <index of CPU wheels>'
#   PYTEST_ARGS  more arguments for pytest, for example '-k adam -x'
#   SIZES, COMM  ranks and communicators of test-parallel
#   GPU_PYTHON   the Python of test-gpu, where .venv has no GPU build of the frameworks
#   ALL          if set, also run the slow tests, and all world sizes over Horovod
#
# All paths are relative and programs run as `python -m`, so that the path of this directory may
# contain spaces, which break the scripts in .venv/bin.

PYTHON3 ?= python3
PIP_ARGS ?=
PYTEST_ARGS ?=
SIZES ?= 1,2,3
COMM ?= mpi,horovod
ALL ?=
GPU_PYTHON ?=

# A `-k` may select nothing in one of several runs of pytest, which is its exit code 5.
OR_NOTHING = $(if $(strip $(PYTEST_ARGS)),|| test $$? -eq 5)

SELECTED = $(if $(ALL),,-m 'not slow') $(PYTEST_ARGS)

PYTHON := .venv/bin/python
PIP := $(PYTHON) -m pip --disable-pip-version-check install -q --no-compile \
       -c tests/constraints.txt $(PIP_ARGS)
# pip would compile on one core, and thousands of tests and models that nobody imports. Some files
# are for other versions of Python, and fail.
COMPILE := $(PYTHON) -W ignore -m compileall -qq -j 0 -x '/tests/|/transformers/models/' .venv/lib || true
HPC_DL := $(PYTHON) -m hpc_dl.cli
CUDA_PYTHON := .venv-cuda/bin/python
CUDA_PIP := $(CUDA_PYTHON) -m pip --disable-pip-version-check install -q --no-compile \
            -c .venv-cuda/constraints.txt $(PIP_ARGS)
ON_MOCK_GPUS := tests/support/mock_gpus/run.sh $(CUDA_PYTHON)
RECIPE := setup.cfg pyproject.toml Makefile tests/constraints.txt

.DEFAULT_GOAL := help
.NOTPARALLEL:
.DELETE_ON_ERROR:
.PHONY: help help-bench demo venv horovod simulator doctor lint docs coverage clean distclean \
        test test-quick test-near smoke test-all test-the-tests test-unit test-scale test-jobs \
        test-parallel test-device test-faults test-versions test-cluster test-gpu \
        mock-gpus test-cuda test-cuda-quick \
        bench-allreduce bench-between-nodes bench-adapter bench-ddp bench-keras bench-overlap \
        bench-scale bench-checkpoint bench-elastic bench-compress bench-throttled \
        bench-convergence bench-strategies bench-parameter-server bench-placement bench-sharding \
        bench-sharded-nodes bench-mesh bench-pipeline bench-memory-limit bench-prediction bench-step-times \
        bench-slow-ranks bench-balance bench-data bench-staging bench-health bench-startup bench-host

help:
	@echo 'make demo             install, and train on two ranks; needs no compiler'
	@echo 'make test             lint, test-unit, test-scale, test-jobs, test-parallel, test-device, test-cluster'
	@echo 'make test-quick       three minutes for a small change: lint, test-near and smoke'
	@echo 'make test-near        the unit tests nearest to what has changed, or to FILES'
	@echo 'make smoke            one epoch on two ranks'
	@echo 'make test-all         test with the slow tests too, test-faults and test-versions: before a release'
	@echo 'make test-versions    a smoke test with the oldest and newest supported torch and Keras'
	@echo 'make test-the-tests   mutation testing: plant bugs, and check that the tests find them'
	@echo 'make lint             ruff and mypy'
	@echo 'make test-unit        tests in one process (PYTEST_ARGS)'
	@echo 'make test-scale       counts at up to 8,192 simulated ranks (PYTEST_ARGS)'
	@echo 'make test-jobs        examples, jobs and launches (PYTEST_ARGS)'
	@echo 'make test-parallel    tests on real ranks (SIZES, COMM, PYTEST_ARGS)'
	@echo 'make test-device      tests on ranks with the simulated accelerator (PYTEST_ARGS)'
	@echo 'make simulator        build the simulated accelerator, unless it is cached'
	@echo 'make test-faults      inject disk errors and kills into saves and jobs (long)'
	@echo 'make test-cluster     tests on a Slurm cluster of their own (root on Debian installs it)'
	@echo 'make test-cuda        the GPU tests with the CUDA build of torch, on mock GPUs (PYTEST_ARGS)'
	@echo 'make test-cuda-quick  the part of test-cuda that CI runs'
	@echo 'make mock-gpus        install the CUDA build of torch in .venv-cuda (6 GB), and build the mock'
	@echo 'make test-gpu         the device tests on real GPUs, and step times beside DDP (GPU_PYTHON)'
	@echo 'make coverage         line coverage of the unit tests'
	@echo 'make docs             run the examples in the docstrings, and build the manual in build/site'
	@echo 'make help-bench       list the benchmarks'
	@echo 'make horovod          build Horovod, unless a matching wheel is cached'
	@echo 'make doctor           check the installation, and suggest fixes'
	@echo 'make clean            delete caches; distclean: .venv too'

help-bench:
	@echo 'make bench-allreduce         all-reduce within a node, against Horovod, mpi4py and gloo'
	@echo 'make bench-between-nodes     all-reduce between hosts on shaped links (root)'
	@echo 'make bench-adapter           step time of hpc_dl.torch, horovod.torch and DDP'
	@echo 'make bench-host              host time, kernel launches and memory on mock GPUs, against DDP'
	@echo 'make bench-startup           time from command to exit of a three-step script, against torchrun'
	@echo 'make bench-ddp               step time of DDP over gloo and over the hpc_dl backend'
	@echo 'make bench-keras             Keras 2 step time, against Horovod and MultiWorkerMirroredStrategy'
	@echo 'make bench-overlap           gain from overlapping communication with backward in Keras (root)'
	@echo 'make bench-scale             cost of each phase of a job at 64, 512 and 8,192 simulated ranks'
	@echo 'make bench-checkpoint        training stall and write time of a checkpoint'
	@echo 'make bench-elastic           goodput under rank failures, against restarts and Horovod'
	@echo 'make bench-compress          throughput of the compression kernels'
	@echo 'make bench-throttled         step time on slow links, with and without compression (root)'
	@echo 'make bench-convergence       accuracy with compression, against uncompressed training'
	@echo 'make bench-strategies        time to a target loss, with and without a straggler'
	@echo 'make bench-parameter-server  push and pull throughput'
	@echo 'make bench-placement         shards moved when parameter servers are added or removed'
	@echo 'make bench-sharding          memory and step time of ZeRO, against ZeroRedundancyOptimizer and FSDP2'
	@echo 'make bench-sharded-nodes     traffic between nodes under HSDP (root)'
	@echo 'make bench-mesh              hvd.parallelize: accuracy on 4 and 8 ranks, memory, step time, a 70B layout'
	@echo 'make bench-pipeline          pipeline bubble, against the theoretical one'
	@echo 'make bench-memory-limit      train a model that is too large for one process'
	@echo 'make bench-prediction        predicted against measured step times on 2, 4 and 8 hosts (root)'
	@echo 'make bench-step-times        overhead of the step time breakdown'
	@echo 'make bench-slow-ranks        straggler detection for slow data, CPUs and links (root)'
	@echo 'make bench-balance           time to a target loss with dynamic batch sizes and a straggler'
	@echo 'make bench-health            hang diagnosis, rollback, preflight and goodput (root)'
	@echo 'make bench-data              images/s of packed data, against directories, WebDataset, Streaming and tf.data'
	@echo 'make bench-staging           start-up and epoch times on Slurm, with and without staging (root)'

# --- the environment ---------------------------------------------------------------------------

.venv/stamp-python:
	@"$(PYTHON3)" -c 'import sys; sys.exit(sys.version_info < (3, 11))' || { \
	    echo 'Python 3.11 or newer is needed: make PYTHON3=/path/to/python3.11 ...' \
	         '(apt: python3.11, dnf: python3.11, or a module of your site)' >&2; exit 1; }
	@"$(PYTHON3)" -m venv .venv || { \
	    echo 'This Python cannot create virtual environments: apt: python3-venv, dnf: python3-pip;' \
	         'or name another with PYTHON3=' >&2; exit 1; }
	@touch $@

.venv/stamp-demo: .venv/stamp-python $(RECIPE)
	$(PIP) -e '.[torch,mpi,jobs]'
	@$(COMPILE)
	@touch $@

.venv/stamp-all: .venv/stamp-python $(RECIPE)
	$(PIP) -e '.[all]'
	@# Keras 2 requires the distribution `tensorflow`, which would overwrite `tensorflow-cpu`.
	$(PIP) --no-deps tf_keras
	@$(COMPILE)
	@touch $@ .venv/stamp-demo

.venv/stamp-coverage: .venv/stamp-all
	$(PIP) -e '.[all,coverage]'
	@touch $@

venv: .venv/stamp-all

horovod: .venv/stamp-all
	$(HPC_DL) horovod build

simulator: .venv/stamp-all
	$(PYTHON) tests/support/simulator/build.py

# The mock is written for this version of torch.
.venv-cuda/stamp: $(RECIPE)
	"$(PYTHON3)" -m venv .venv-cuda
	sed 's/^torch==.*/torch==2.14.1/' tests/constraints.txt > .venv-cuda/constraints.txt
	$(CUDA_PIP) -e '.[torch,mpi,jobs,kernels,lightning,transformers]' \
	    hypothesis keras peft pytest pytest-timeout pytest-xdist
	@touch $@

mock-gpus: .venv-cuda/stamp
	PYTHON=$(CUDA_PYTHON) tests/support/mock_gpus/build.sh

# --- commands ----------------------------------------------------------------------------------

demo: .venv/stamp-demo
	$(HPC_DL) launch -n 2 jobs/digits.py

doctor: .venv/stamp-demo
	$(HPC_DL) doctor

PARTS = "$(PYTHON3)" tools/parts.py "$(MAKE)"

# The tests on Slurm wait most of the time: they begin beside lint, whose types need one core.
# The compiler takes the other.
test:
	@$(PARTS) venv +test-cluster +simulator lint test-unit test-scale test-jobs test-parallel test-device
	@echo 'make test: lint, the unit tests, and the tests on ranks, on the simulator and on Slurm have passed'

# Beside lint, whose types are checked on the other core.
test-quick:
	@$(PARTS) +lint test-near smoke

test-all:
	@$(MAKE) test ALL=1
	@$(PARTS) test-faults test-versions

lint: .venv/stamp-all
	$(PYTHON) -m ruff check .
	$(PYTHON) -m ruff format --check .
	$(PYTHON) -m mypy

# Unit tests that reach what has changed, the nearest first.
test-near: .venv/stamp-all
	$(PYTHON) tools/nearest.py 130 $(FILES)

smoke: .venv/stamp-all
	$(HPC_DL) launch -n 2 jobs/digits.py --epochs 1 --run-dir "$$(mktemp -d)/run"

test-the-tests: horovod
	$(PYTHON) tools/planted/run.py $(FAULT)

# Three processes for two cores: these tests also wait for disks and clocks. The order of the files
# is that of tests/conftest.py.
IN_PARALLEL = -n 3 --dist loadfile --no-loadscope-reorder

test-unit: horovod
	$(PYTHON) -m pytest $(IN_PARALLEL) --doctest-modules hpc_dl tests/unit $(SELECTED) $(OR_NOTHING)

test-scale: .venv/stamp-all
	$(PYTHON) -m pytest -n 2 --dist loadfile tests/scale $(SELECTED) $(OR_NOTHING)

test-jobs: horovod
	$(PYTHON) -m pytest $(IN_PARALLEL) tests/integration/jobs tests/integration/examples tests/integration/faults tests/integration/launch \
	    $(SELECTED) $(OR_NOTHING)

test-parallel: horovod
	$(PYTHON) tools/run_parallel.py --sizes '$(SIZES)' --comm '$(COMM)' $(if $(ALL),--all) \
	    $(PYTEST_ARGS) $(OR_NOTHING)

test-device: horovod
	$(PYTHON) tools/run_parallel.py --device sim $(if $(ALL),--all) $(PYTEST_ARGS) $(OR_NOTHING)

test-faults: .venv/stamp-all
	$(PYTHON) tests/integration/faults/run.py
	$(PYTHON) tests/integration/faults/jobs.py
	$(PYTHON) tests/integration/faults/losses.py

test-versions: .venv/stamp-all
	$(PYTHON) tools/versions/run.py

test-cluster: .venv/stamp-all
	WITHOUT_SLURM="$$(tests/cluster/packages.sh)" \
	    $(PYTHON) -m pytest tests/cluster $(SELECTED) $(OR_NOTHING)

# With GPU_PYTHON nothing is installed: a GPU node may have no access to a package index.
test-gpu: $(if $(GPU_PYTHON),,.venv/stamp-all)
	$(if $(GPU_PYTHON),"$(GPU_PYTHON)",$(PYTHON)) tools/run_on_gpus.py $(if $(ALL),--all) $(PYTEST_ARGS)

test-cuda test-cuda-quick: export MOCK_GPU_EXCLUSIVE = 1

test-cuda: mock-gpus
	WITHOUT_SLURM="$$(tests/cluster/packages.sh)" \
	    $(ON_MOCK_GPUS) -m pytest tests/cuda_jobs $(PYTEST_ARGS) $(OR_NOTHING)
	$(ON_MOCK_GPUS) tools/run_on_gpus.py $(if $(ALL),--all) $(PYTEST_ARGS)

test-cuda-quick: mock-gpus
	$(ON_MOCK_GPUS) -m pytest tests/cuda_jobs -m 'not slow'
	$(ON_MOCK_GPUS) tools/run_parallel.py --device gpu tests/device/test_torch_collectives.py

coverage: horovod .venv/stamp-coverage
	$(PYTHON) -m coverage erase
	$(PYTHON) -m coverage run -m pytest tests/unit $(PYTEST_ARGS)
	$(PYTHON) -m coverage combine -q
	$(PYTHON) -m coverage report

docs: horovod
	$(PYTHON) -m pytest --doctest-modules hpc_dl
	NO_MKDOCS_2_WARNING=1 $(PYTHON) -m mkdocs build --strict

bench-allreduce: horovod
	$(PYTHON) benchmarks/allreduce.py

bench-host: mock-gpus
	MOCK_GPU_COMPUTE=0 $(ON_MOCK_GPUS) benchmarks/host.py

bench-startup: .venv/stamp-all
	$(PYTHON) benchmarks/startup.py

bench-between-nodes: .venv/stamp-all
	$(PYTHON) benchmarks/between_nodes.py

bench-compress: .venv/stamp-all
	$(PYTHON) benchmarks/compress.py
	$(PYTHON) benchmarks/compress.py --wire

bench-throttled: horovod
	$(PYTHON) benchmarks/throttled.py --picture docs/pictures/throttled.png

bench-convergence: .venv/stamp-all
	$(PYTHON) benchmarks/convergence.py --picture docs/pictures/convergence.png

bench-checkpoint: .venv/stamp-all
	$(PYTHON) benchmarks/checkpoint.py

bench-strategies: .venv/stamp-all
	$(PYTHON) benchmarks/strategies.py --picture docs/pictures/strategies.png

bench-parameter-server: .venv/stamp-all
	$(HPC_DL) launch -n 2 benchmarks/parameter_server.py

bench-placement: .venv/stamp-all
	$(PYTHON) benchmarks/placement.py

bench-step-times: .venv/stamp-all
	$(PYTHON) benchmarks/step_times.py

bench-slow-ranks: .venv/stamp-all
	$(PYTHON) benchmarks/slow_ranks.py

bench-balance: .venv/stamp-all
	$(PYTHON) benchmarks/balance.py

bench-elastic: horovod
	$(PYTHON) benchmarks/elastic.py --picture docs/pictures/elastic.png

bench-keras: horovod
	$(HPC_DL) launch -n 2 benchmarks/keras_step_time.py

bench-overlap: .venv/stamp-all
	$(PYTHON) benchmarks/overlap.py

bench-sharding: .venv/stamp-all
	$(PYTHON) benchmarks/sharding.py

bench-sharded-nodes: .venv/stamp-all
	$(PYTHON) benchmarks/sharded_nodes.py

bench-prediction: .venv/stamp-all
	$(PYTHON) benchmarks/prediction.py

bench-mesh: .venv/stamp-all
	$(PYTHON) benchmarks/fine_tuning.py
	$(PYTHON) tools/run_parallel.py --all --sizes 4,8 --comm torch -s -k three_steps \
	    tests/parallel/test_torch_mesh_models.py
	HPC_DL_TEST_DEVICE_COUNT=8 $(PYTHON) tools/run_parallel.py --all --sizes 4,8 --device sim -s -k three_steps \
	    tests/parallel/test_torch_mesh_models.py
	$(HPC_DL) launch -n 2 benchmarks/mesh.py load
	$(HPC_DL) launch -n 2 benchmarks/mesh.py step
	$(PYTHON) benchmarks/mesh.py meta
	$(PYTHON) benchmarks/planned_memory.py

bench-pipeline: .venv/stamp-all
	$(HPC_DL) launch -n 4 benchmarks/pipeline.py

bench-memory-limit: .venv/stamp-all
	$(PYTHON) benchmarks/memory_limit.py

bench-adapter: horovod
	$(PYTHON) benchmarks/adapter.py

bench-ddp: .venv/stamp-all
	$(PYTHON) benchmarks/ddp.py

bench-data: .venv/stamp-all
	$(PYTHON) benchmarks/data.py

bench-scale: .venv/stamp-all
	$(PYTHON) benchmarks/scaling.py

bench-health: .venv/stamp-all
	$(PYTHON) benchmarks/health/hangs.py
	$(PYTHON) benchmarks/health/divergence.py
	$(PYTHON) benchmarks/health/preflight.py
	$(PYTHON) benchmarks/health/goodput.py

bench-staging: .venv/stamp-all
	$(PYTHON) benchmarks/staging.py

clean:
	rm -rf build dist *.egg-info .pytest_cache .mypy_cache .ruff_cache .hypothesis
	find . -path './.venv*' -prune -o -name __pycache__ -type d -exec rm -rf {} +

distclean: clean
	rm -rf .venv .venv-cuda tests/support/mock_gpus/build
