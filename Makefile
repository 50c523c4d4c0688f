# `make help` lists the targets.
#
# Variables:
#   PYTHON3      the Python (3.11 or newer) that creates .venv
#   PIP_ARGS     more arguments for every `pip install`. Where the package index's torch is a
#                CUDA build and this machine has no GPU, name PyTorch's CPU index here:
#                    make demo PIP_ARGS='--extra-index-url <index of CPU wheels>'
#   PYTEST_ARGS  more arguments for pytest, for example '-k adam -x'
#   SIZES, COMM  ranks and communicators of test-parallel
#   NAME         the benchmark that `make bench` runs
#   GPU_PYTHON   the Python of test-gpu, where .venv has no GPU build of the frameworks
#   ALL          if set, also run the slow tests, and all world sizes over Horovod
#
# All paths are relative and programs run as `python -m`, so that the path of this directory may
# contain spaces, which break the scripts in .venv/bin.

PYTHON3 ?= python3
PIP_ARGS ?=
PYTEST_ARGS ?=
# To stay within an hour, `make test-system` leaves the other sizes to `make test-all`, and also its
# repetition of the long test files on the simulated accelerator.
IS_SHORT = $(and $(filter system,$(SUITE)),$(if $(ALL),,yes))
EVERY_SIZE := 1,2,3
SIZES ?= $(if $(IS_SHORT),2,$(EVERY_SIZE))
COMM ?= mpi$(if $(SUITE),,,horovod)
ALL ?=
GPU_PYTHON ?=
# Not `?=`: some shells export NAME, with the host's name.
NAME :=

# A `-k` may select nothing in one of several runs of pytest, which is its exit code 5.
OR_NOTHING = $(if $(strip $(PYTEST_ARGS)),|| test $$? -eq 5)

# `make test` and `make test-system` set SUITE, and divide tests/unit and tests/parallel between
# them by the marker `system`.
SELECTED = $(if $(ALL),,-m 'not slow') $(PYTEST_ARGS)
IN_SUITE = $(if $(SUITE),-m '$(if $(filter basic,$(SUITE)),not )system$(if $(ALL),, and not slow)')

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
.PHONY: help help-bench bench demo venv horovod simulator mock-gpus doctor lint docs coverage \
        clean distclean test test-system test-quick test-near smoke test-all test-the-tests \
        test-unit test-scale test-jobs test-parallel test-horovod test-device test-faults \
        test-versions test-cluster test-gpu test-cuda test-cuda-quick test-ecosystem \
        test-external test-stateful

help:
	@echo 'make demo            install, and train on two ranks'
	@echo 'make doctor          check the installation, and suggest fixes'
	@echo 'make test-quick      for a small change: lint, the nearest unit tests, and one job'
	@echo 'make test            lint, unit tests, and training on real ranks; no root or compiler'
	@echo 'make test-system     Horovod, Slurm, simulated and mock GPUs, and whole jobs'
	@echo 'make test-all        both, with the slow tests, injected faults and other versions'
	@echo 'make test-gpu        the device tests on real GPUs, and step times beside DDP'
	@echo 'make lint            ruff and mypy'
	@echo 'make docs            run the doctests, and build the manual in build/site'
	@echo 'make bench NAME=...  run a benchmark; without NAME, list them'
	@echo 'make clean           delete caches; distclean deletes the environments too'
	@echo
	@echo 'Parts of the above, which CONTRIBUTING.md describes:'
	@echo '  tests   test-unit test-parallel smoke test-near test-scale test-jobs test-horovod'
	@echo '          test-device test-cluster test-cuda test-cuda-quick test-faults test-versions'
	@echo '          test-ecosystem test-external test-stateful'
	@echo '  checks  coverage test-the-tests'
	@echo '  builds  venv horovod simulator mock-gpus'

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

# In a directory of their own, so that no other test finds them. torchvision, which timm needs, loads
# only with the torch of the package index.
ECOSYSTEM := .venv-cuda/ecosystem
$(ECOSYSTEM)/stamp: .venv-cuda/stamp tests/ecosystem/requirements.txt
	rm -rf $(ECOSYSTEM)
	$(CUDA_PIP) --no-deps --target $(ECOSYSTEM) -r tests/ecosystem/requirements.txt
	@touch $@

# Likewise for the clients of the trackers, and for Open MPI 4.
EXTERNAL := .venv/external
$(EXTERNAL)/trackers/stamp: .venv/stamp-all tests/external/requirements.txt
	rm -rf $(EXTERNAL)/trackers
	$(PIP) --no-deps --target $(EXTERNAL)/trackers -r tests/external/requirements.txt
	@mkdir -p $(@D) && touch $@

# --- commands ----------------------------------------------------------------------------------

demo: .venv/stamp-demo
	$(HPC_DL) launch -n 2 jobs/digits.py

doctor: .venv/stamp-demo
	$(HPC_DL) doctor

PARTS = "$(PYTHON3)" tools/parts.py "$(MAKE)"

test:
	@SUITE=basic $(PARTS) venv +lint smoke test-unit test-parallel
	@echo 'make test has passed. `make test-system` adds Horovod, Slurm, GPUs and whole jobs.'

# The tests on Slurm wait most of the time, so they run beside the builds. The other parts with a +
# run beside those whose ranks often wait for each other.
test-system:
	@SUITE=system $(PARTS) venv +test-cluster +simulator horovod mock-gpus test-unit \
	    +test-ecosystem test-scale test-stateful +test-device test-parallel +test-external \
	    test-horovod test-jobs test-cuda-quick
	@echo 'make test-system has passed.'

# Beside lint, whose types are checked on the other core.
test-quick:
	@$(PARTS) +lint test-near smoke

test-all:
	@ALL=1 $(PARTS) test test-system test-faults test-versions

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
# is that of tests/conftest.py. The longest tests are listed as candidates for tests/slow.txt.
IN_PARALLEL = -n 3 --dist loadfile --no-loadscope-reorder --durations=40

test-unit: .venv/stamp-all
	$(PYTHON) -m pytest $(IN_PARALLEL) --doctest-modules hpc_dl tests/unit \
	    $(if $(SUITE),$(IN_SUITE) $(PYTEST_ARGS),$(SELECTED)) $(OR_NOTHING)

test-scale: .venv/stamp-all
	$(PYTHON) -m pytest -n 2 --dist loadfile tests/scale $(SELECTED) $(OR_NOTHING)

test-stateful: .venv/stamp-all
	$(PYTHON) -m pytest -n 2 --dist loadfile tests/stateful $(SELECTED) $(OR_NOTHING)

test-jobs: horovod
	$(PYTHON) -m pytest $(IN_PARALLEL) tests/integration $(SELECTED) $(OR_NOTHING)

test-parallel: $(if $(findstring horovod,$(COMM)),horovod,.venv/stamp-all)
	$(PYTHON) tools/run_parallel.py --sizes '$(SIZES)' --comm '$(COMM)' $(if $(ALL),--all) \
	    $(IN_SUITE) $(PYTEST_ARGS) $(OR_NOTHING)

test-horovod: horovod
	$(PYTHON) tools/run_parallel.py --sizes '$(SIZES)' --comm horovod $(if $(ALL),--all) \
	    $(PYTEST_ARGS) $(OR_NOTHING)

test-device: horovod
	$(PYTHON) tools/run_parallel.py --device sim $(if $(ALL),--all) \
	    $(if $(IS_SHORT),-m 'not system and not slow') $(PYTEST_ARGS) $(OR_NOTHING)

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

test-ecosystem: $(ECOSYSTEM)/stamp
	PYTHONPATH="$$PWD/$(ECOSYSTEM)" $(CUDA_PYTHON) -m pytest tests/ecosystem $(SELECTED) $(OR_NOTHING)

test-external: $(EXTERNAL)/trackers/stamp
	WITHOUT_OPEN_MPI_4="$$(tests/external/open_mpi_4.sh "$$PWD/$(EXTERNAL)/open-mpi-4")" \
	    OPEN_MPI_4="$$PWD/$(EXTERNAL)/open-mpi-4" PYTHONPATH="$$PWD/$(EXTERNAL)/trackers" \
	    $(PYTHON) -m pytest tests/external $(SELECTED) $(OR_NOTHING)

coverage: horovod .venv/stamp-coverage
	$(PYTHON) -m coverage erase
	$(PYTHON) -m coverage run -m pytest tests/unit $(PYTEST_ARGS)
	$(PYTHON) -m coverage combine -q
	$(PYTHON) -m coverage report

docs: .venv/stamp-all
	$(PYTHON) -m pytest --doctest-modules hpc_dl
	NO_MKDOCS_2_WARNING=1 $(PYTHON) -m mkdocs build --strict

include benchmarks/benchmarks.mk

bench: $(if $(NAME),bench-$(NAME),help-bench)

# Only names that benchmarks.mk does not define get here.
bench-%:
	@echo "There is no benchmark '$*'; 'make bench' lists them." >&2; exit 2

help-bench:
	@echo 'make bench NAME=...'
	@awk -F ':.*## ' '/^bench-/ { printf "  %-18s%s\n", substr($$1, 7), $$2 }' benchmarks/benchmarks.mk

clean:
	rm -rf build dist *.egg-info .pytest_cache .mypy_cache .ruff_cache .hypothesis
	find . -path './.venv*' -prune -o -name __pycache__ -type d -exec rm -rf {} +

distclean: clean
	rm -rf .venv .venv-cuda tests/support/mock_gpus/build
