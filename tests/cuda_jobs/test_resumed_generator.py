"""The RNG of a rank's GPU resumes, even if the script first uses the GPU after ``restore``."""

import pytest

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.needs("mock_gpus")]

SCRIPT = """
import torch
import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer
hvd.init()
torch.manual_seed(hvd.rank())
expected = {}
with Checkpointer("checkpoints").track(expected=expected) as checkpoint:
    if checkpoint.restore() is None:
        torch.rand(3, device="cuda")
        state = torch.cuda.get_rng_state()
        expected["draw"] = torch.rand(3, device="cuda").tolist()
        torch.cuda.set_rng_state(state)
        checkpoint.save(1)
    else:
        assert torch.rand(3, device="cuda").tolist() == expected["draw"]
        assert torch.cuda.current_device() == hvd.local_rank()
"""


def test_the_generator_of_an_unused_gpu_is_restored(launch):
    launch(SCRIPT)
    assert "resuming after step 1" in launch(SCRIPT)
