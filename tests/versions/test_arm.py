"""Run hpc_dl on an emulated ARM processor. Memory ordering stays that of the host.

``HPC_DL_TEST_STACKS`` keeps the installation, like those of ``test_versions.py``.
"""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from arm import EmulatedInstallation
from stacks import ROOT

pytestmark = [
    pytest.mark.slow,
    pytest.mark.needs("arm_emulator", "mpirun", "torch"),
    pytest.mark.timeout(2 * 3600),
]

LAUNCH = ("-m", "hpc_dl.cli", "launch", "-n", "2")


@pytest.fixture(scope="module")
def arm(tmp_path_factory):
    kept = os.environ.get("HPC_DL_TEST_STACKS")
    folder = Path(kept, "arm").absolute() if kept else tmp_path_factory.mktemp("arm")
    try:
        installation = EmulatedInstallation(folder)
        installation.create()
        yield installation
    finally:
        if not kept:
            shutil.rmtree(folder)


def test_the_platform_is_that_of_a_gh200(arm):
    program = "import mmap, platform; print(platform.machine(), mmap.PAGESIZE)"
    assert arm.run("-c", program).split() == ["aarch64", "65536"]


def test_the_mpi_communicator_conforms(arm):
    options = (f"-ocache_dir={arm.folder / 'pytest-cache'}", "--suite=ci", "--jobs=1", "--tb=short")
    output = arm.run("-m", "pytest", *options, "tests/parallel/test_conformance_mpi.py")
    print(output)
    assert int(re.findall(r"(\d+) passed", output)[-1]) > 200


def test_the_readmes_script_continues_a_checkpoint_of_this_machine(arm, tmp_path):
    script = re.findall(r"```python\n(.*?)```", (ROOT / "README.md").read_text(), re.DOTALL)[0]
    script += "open(f'weights.{hvd.rank()}', 'w').write(str(model.weight[0].tolist()))\n"

    def weights_after(epochs, folder, emulated=False):
        folder.mkdir(exist_ok=True)
        text = script.replace("epochs(10)", f"epochs({epochs})")
        (folder / "train.py").write_text("import torch; torch.manual_seed(0)\n" + text)
        if emulated:
            assert "resuming after step 1," in arm.run(*LAUNCH, "train.py", cwd=folder)
        else:
            command = [sys.executable, *LAUNCH, "train.py"]
            subprocess.run(command, cwd=folder, timeout=300, check=True)
        first, second = (json.loads((folder / f"weights.{n}").read_text()) for n in (0, 1))
        assert first == second
        return first

    expected = pytest.approx(weights_after(3, tmp_path / "host"), abs=1e-6)
    assert weights_after(1, tmp_path / "mixed") != expected
    assert weights_after(3, tmp_path / "mixed", emulated=True) == expected
