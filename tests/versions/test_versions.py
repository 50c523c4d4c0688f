"""Install hpc_dl over each stack of ``stacks.py``, and run the core suite there.

A stack takes up to 9 GB, and is deleted after its tests. To keep the stacks for the next run, name
a folder in ``HPC_DL_TEST_STACKS``. With ``-s``, the suites print their results as they go.
"""

import os
import shutil
from pathlib import Path

import pytest
from stacks import STACKS, Installation

pytestmark = [pytest.mark.slow, pytest.mark.needs("micromamba"), pytest.mark.timeout(2 * 3600)]


@pytest.fixture(scope="module", params=STACKS)
def site(request, tmp_path_factory):
    kept = os.environ.get("HPC_DL_TEST_STACKS")
    folder = Path(kept, request.param).absolute() if kept else tmp_path_factory.mktemp("stack")
    try:
        installation = Installation(STACKS[request.param], folder)
        installation.create()
        yield installation
    finally:
        if not kept:
            shutil.rmtree(folder)


def run_pytest(site, *arguments):
    cache = site.venv / "pytest-cache"
    site.run(site.python, "-m", "pytest", f"-ocache_dir={cache}", "--tb=short", *arguments)


def test_the_installation_changes_no_package(site):
    assert site.changed_packages() == set()


def test_doctor_finds_nothing_broken(site):
    site.run(site.python, "-m", "hpc_dl.cli", "doctor")


def test_the_core_suite(site):
    run_pytest(site, "--suite=core", "--jobs=1")
    if "tf_keras" in site.stack.pip:  # The core suite does not use Keras 2.
        run_pytest(site, "tests/parallel/test_keras_version_2.py")
