"""The backend ``hpc_dl`` leaves no call to torch that torch would make with Python's lock held."""

import re
from pathlib import Path

import pytest
import torch

from hpc_dl.torch.backend.process_group import HpcDlProcessGroup

pytestmark = pytest.mark.system


HEADERS = Path(torch.__file__).parent / "include/torch/csrc/distributed/c10d"
#: The methods that torch.distributed calls under another name than they have in C++.
IN_PYTHON = {"recvAnysource": "recv_anysource", "endCoalescing": "_end_coalescing"}


def test_each_collective_that_torch_looks_for_in_python_is_there() -> None:
    """The hang is too rare to wait for, so torch's header tells which they are."""
    (header,) = HEADERS.rglob("PyProcessGroup.hpp")
    found = re.findall(r"intrusive_ptr<Work> (\w+)\(", header.read_text())
    # Our backend cannot be reconfigured, so that call raises at once.
    names = {IN_PYTHON.get(name, name) for name in found} - {"reconfigure"}
    assert {"barrier", "allreduce"} <= names
    assert not names - vars(HpcDlProcessGroup).keys()
