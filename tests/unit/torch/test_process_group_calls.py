"""The backend ``hpc_dl`` leaves no call to torch that torch would make with Python's lock held."""

import re
from pathlib import Path

import pytest
import torch

from hpc_dl.torch.backend.process_group import HpcDlProcessGroup

pytestmark = pytest.mark.system


HEADER = Path(torch.__file__).parent / "include/torch/csrc/distributed/c10d/PyProcessGroup.hpp"


def test_each_collective_that_torch_looks_for_in_python_is_there() -> None:
    """The hang is too rare to wait for, so torch's header tells which they are."""
    names = set(re.findall(r"intrusive_ptr<Work> (\w+)\(", HEADER.read_text()))
    assert {"barrier", "allreduce"} <= names
    assert not names - vars(HpcDlProcessGroup).keys()
