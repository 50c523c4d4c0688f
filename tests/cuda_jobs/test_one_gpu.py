"""Two ranks on a machine with a single GPU."""

import re
from pathlib import Path

import pytest

pytestmark = [pytest.mark.system, pytest.mark.needs("mock_gpus")]

SLOW = pytest.mark.slow
README = (Path(__file__).parents[2] / "README.md").read_text()
ONE_GPU = {"MOCK_GPU_COUNT": "1", "MOCK_GPU_EXCLUSIVE": "0"}
SUMS = """
import torch
import torch.distributed as dist
import hpc_dl.torch as hvd
hvd.init(process_group=True)
x = torch.full((2,), hvd.rank() + 1.0, device=hvd.device())
assert hvd.allreduce(x, op=hvd.Sum).tolist() == [3, 3]
dist.all_reduce(x)
assert x.tolist() == [3, 3]
"""
ONLY_HVD = "import torch, hpc_dl.torch as hvd; hvd.init(); hvd.allreduce(torch.ones(2).cuda())"


def test_our_collectives_and_those_of_torch_run_over_nccl(launch):
    output = launch(SUMS, **ONE_GPU)
    assert output.count("2 ranks share 1 GPU") == 1
    assert "using NCCL on 2 ranks" in output
    assert "through the host" not in output


@pytest.mark.slow
def test_sharing_by_accident_is_an_error_in_a_slurm_job(launch):
    output = launch(ONLY_HVD, fails=True, SLURM_JOB_ID="7", **ONE_GPU)
    assert "ranks 0 and 1 use the same GPU" in output


@SLOW
@pytest.mark.parametrize(
    "setting",
    [
        "os.environ['NCCL_MULTI_RANK_GPU_ENABLE'] = '1'",
        "os.environ['NCCL_HOSTID'] = os.environ['RANK']",
    ],
)
def test_the_settings_of_nccl_allow_sharing_in_a_slurm_job(launch, setting):
    launch(f"import os; {setting}\n{SUMS}", SLURM_JOB_ID="7", **ONE_GPU)


@SLOW
def test_a_rehearsal_shares_even_the_gpu_of_a_slurm_job(hpc_dl, tmp_path):
    script = re.search(r"(?s)saved as train.py -->\n```python\n(.*?)```", README)[1]
    (tmp_path / "train.py").write_text(script)
    output = hpc_dl("rehearse", "train.py", SLURM_JOB_ID="7", **ONE_GPU)
    assert "2 ranks share 1 GPU" in output
    assert "the resume is exact" in output
