"""The export to torch's distributed format, whose writer differs between the supported releases."""

from pathlib import Path

import pytest
import torch
from click.testing import CliRunner
from torch.distributed import checkpoint as dcp

from hpc_dl.checkpoint import Checkpointer
from hpc_dl.cli import main


@pytest.mark.filterwarnings("ignore:torch.distributed is")  # "in a single process"
def test_torch_loads_an_export(tmp_path: Path) -> None:
    saved = torch.nn.Linear(2, 2)
    with Checkpointer(tmp_path / "run") as checkpoint:
        checkpoint.track(model=saved).save(1)
    options = ["--format", "dcp", "--to", str(tmp_path / "dcp")]
    command = ["checkpoint", "export", *options, str(tmp_path / "run")]
    result = CliRunner().invoke(main, command, catch_exceptions=False)
    assert result.exit_code == 0, result.output
    loaded = torch.nn.Linear(2, 2)
    dcp.load({"model": loaded.state_dict()}, checkpoint_id=tmp_path / "dcp")
    torch.testing.assert_close(loaded.state_dict(), saved.state_dict(), rtol=0, atol=0)
