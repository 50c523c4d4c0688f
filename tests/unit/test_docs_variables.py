"""docs/reference/environment.md names every variable of ours."""

import re
from pathlib import Path

import pytest

pytestmark = pytest.mark.system


ROOT = Path(__file__).parents[2]


def test_every_variable_is_in_the_table() -> None:
    sources = [*(ROOT / "hpc_dl").rglob("*.py"), *(ROOT / "slurm").glob("*.j2")]
    text = "\n".join(path.read_text() for path in sources)
    used = set(re.findall(r"\bHPC_DL_[A-Z_]*[A-Z]\b", text)) - {"HPC_DL_LOCAL", "HPC_DL_LAUNCH"}
    documented = set(
        re.findall(r"HPC_DL_[A-Z_]*[A-Z]\b", (ROOT / "docs/reference/environment.md").read_text())
    )
    assert used - documented == set()
    assert documented - used == set(), "these are gone from the code"
