"""The modules that job scripts and saved models name stay where they are."""

import ast
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
#: The modules that stored job scripts run with ``python -m``.
PROGRAMS = [
    "hpc_dl.cli",
    "hpc_dl.health.devices",
    "hpc_dl.jobs.digits",
    "hpc_dl.jobs.language",
    "hpc_dl.jobs.resnet50",
    "hpc_dl.launch.members",
    "hpc_dl.launch.shell",
    "hpc_dl.launch.slurm.agent",
    "hpc_dl.launch.slurm.stage",
    "hpc_dl.launch.slurm.stop_relay",
    "hpc_dl.launch.worker",
]
#: The classes that `.keras` files and pickles name, by the module that defines them.
CLASSES = {
    "hpc_dl.keras.onebit": {"OneBitAdam", "OneBitLamb"},
    "hpc_dl.keras.sync_batch_norm": {"SyncBatchNormalization"},
    "hpc_dl.torch.sync_batch_norm": {"SyncBatchNorm"},
}


def statements(module):
    """Return the statements that ``python -m`` would run, without importing a framework."""
    path = ROOT / module.replace(".", "/")
    file = path / "__main__.py" if path.is_dir() else path.with_suffix(".py")
    return ast.parse(file.read_text()).body


@pytest.mark.parametrize("module", PROGRAMS)
def test_a_module_of_a_job_script_is_a_program(module):
    assert "main(" in ast.unparse(statements(module)[-1])
    assert not isinstance(statements(module)[-1], ast.FunctionDef)


@pytest.mark.parametrize("module", CLASSES)
def test_a_class_of_a_saved_model_is_defined_in_its_module(module):
    assert CLASSES[module] <= {x.name for x in statements(module) if isinstance(x, ast.ClassDef)}


def test_job_scripts_run_only_listed_modules():
    scripts = [*ROOT.glob("slurm/*.j2"), *ROOT.glob("tests/golden/slurm/*")]
    named = {x for path in scripts for x in re.findall(r"-m (hpc_dl[\w.]*)", path.read_text())}
    assert "hpc_dl.launch.worker" in named
    assert named <= set(PROGRAMS)


def test_the_manual_lists_the_same_modules():
    page = (ROOT / "docs" / "contributing" / "formats.md").read_text()
    section = page.partition("### Modules that stored files name")[2].partition("\n#")[0]
    assert set(re.findall(r"`(hpc_dl\.[\w.]+)`", section)) == {*PROGRAMS, *CLASSES}
