"""The manual names every variable of ours."""

import re
from pathlib import Path

import pytest

pytestmark = pytest.mark.system


ROOT = Path(__file__).parents[2]
PAGES = [ROOT / "docs/reference/environment.md", ROOT / "docs/contributing/launching.md"]
PAGES += [ROOT / "docs/contributing/internals.md"]


def test_every_variable_is_in_the_table() -> None:
    sources = [*(ROOT / "hpc_dl").rglob("*.py"), *(ROOT / "slurm").glob("*.j2")]
    text = "\n".join(path.read_text() for path in sources)
    used = set(re.findall(r"\b(?:OMPI_)?(HPC_DL_[A-Z_]*[A-Z])\b", text)) - {
        "HPC_DL_LOCAL",
        "HPC_DL_LAUNCH",
    }
    documented = set(
        re.findall(r"HPC_DL_[A-Z_]*[A-Z]\b", "".join(page.read_text() for page in PAGES))
    )
    assert used - documented == set()
    assert documented - used == set(), "these are gone from the code"
