"""The patched Horovod survives ``join`` in a script that does not use hpc_dl."""

import os
import subprocess
import sys

import pytest

pytestmark = [pytest.mark.system, pytest.mark.needs("mpirun", "horovod")]

SCRIPT = """
import horovod.torch as hvd, torch
hvd.init()
for last in (0, hvd.size() - 1):
    names = [f"{last}.{step}" for step in range(30)]
    if hvd.rank() == last:
        for name in 2 * names:  # The second round finds them in Horovod's cache.
            assert hvd.allreduce(torch.ones(2, 3), name=name, op=hvd.Sum).eq(1).all()
    assert hvd.join() == last
    # The joined ranks have cached these names without knowing the shape.
    for name in names:
        assert hvd.allreduce(torch.ones(2, 3), name=name, op=hvd.Sum).eq(hvd.size()).all()
"""


@pytest.mark.slow
def test_any_rank_may_join_last(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    # Without glibc's checks, the allocator's padding hides an overflow on up to six ranks.
    checks = {"LD_PRELOAD": "libc_malloc_debug.so.0", "MALLOC_CHECK_": "3"}
    command = [sys.executable, "-m", "hpc_dl.cli", "launch", "-n2", "--max-restarts=0", "train.py"]
    subprocess.run(command, cwd=tmp_path, env=os.environ | checks, timeout=280, check=True)
