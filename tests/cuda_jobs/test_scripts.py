"""The scripts that a new user runs first, on one machine and on two Slurm nodes."""

import json
import os
import re
import sys
import sysconfig
import tempfile
import venv
from contextlib import contextmanager
from pathlib import Path

import pytest

pytestmark = [pytest.mark.system, pytest.mark.needs("mock_gpus")]

SLOW = pytest.mark.slow
ROOT = Path(__file__).parents[2]
REPORT = [ROOT / "tools/check_gpus.sbatch", "--tiny", "network", "all-steps", "tests", "--"]
REPORT += ["tests/device/test_torch_optimizer.py", "-k", "frozen_parameters"]


def scripts(page):
    return re.findall(r"(?s)<!-- run on [^>]*>\n```python\n(.*?)```", (ROOT / page).read_text())


def contexts(report):
    """Return the GPUs of each process that has used any."""
    lines = report.read_text().splitlines()
    return sorted(filter(None, (json.loads(line)["contexts"] for line in lines)))


@SLOW
def test_the_mock_itself(launch):
    launch((ROOT / "tests/support/mock_gpus/check.py").read_text())


@pytest.mark.parametrize(
    "script",
    [
        pytest.param(scripts("docs/bring-your-script.md")[0], id="ddp", marks=pytest.mark.slow),
        pytest.param(scripts("docs/quickstart.md")[0], id="quickstart"),
        *(
            pytest.param(text, id=f"README.md-{number}", marks=SLOW)
            for number, text in enumerate(scripts("README.md"))
        ),
    ],
)
@pytest.mark.promise("mock CUDA and NCCL libraries")
def test_a_script_of_the_manual(launch, tmp_path, script):
    launch(script, KERAS_BACKEND="torch", MOCK_GPU_REPORT=str(tmp_path / "report"))
    assert contexts(tmp_path / "report") == [[0], [1]]


@contextmanager
def slurm(monkeypatch):
    """Start a cluster, which inherits the current environment."""
    monkeypatch.syspath_prepend(ROOT / "tests/cluster")
    from slurm_cluster import Cluster

    monkeypatch.setenv("MOCK_GPU_COUNT", "8")  # as in the cluster's gres.conf
    with tempfile.TemporaryDirectory(prefix="hpc-dl-slurm-") as folder:
        Path(folder).chmod(0o755)
        with Cluster(Path(folder), rough=1) as cluster:
            yield cluster


@SLOW
@pytest.mark.timeout(900, method="signal")
@pytest.mark.needs("slurm")
def test_the_gpu_report_goes_on_after_a_failed_check(tmp_path, monkeypatch):
    with slurm(monkeypatch) as cluster:

        def report(folder, **variables):
            output = tmp_path / "report.txt"
            command = ["sbatch", "--wait", f"--output={output}", "--cpus-per-task=1"]
            command += REPORT
            path = f"{Path(sys.executable).parent}:{cluster.environment['PATH']}"
            done = cluster.run(command, folder=folder, PATH=path, **variables)
            print(output.read_text())
            return done.returncode, output.read_text()

        code, text = report(ROOT)
        assert (code, text.count("\npassed: ")) == (0, 3)
        assert re.search(r"NCCL in device memory.* between two nodes", text)
        assert re.search(r"steps on 4 x .*hpc_dl .* ms/step", text, re.DOTALL)
        assert re.search(r"\d+ passed", text)
        assert "Warning" not in text

        code, text = report(ROOT, SLURM_MPI_TYPE="missing")
        assert code == 1
        assert re.search(r"FAILED: nodes and network .*exit code 1", text)
        assert "passed: device tests" in text

        code, text = report(tmp_path)
        assert (code, "top of a clone" in text) == (2, True)


@SLOW
@pytest.mark.timeout(900, method="signal")
@pytest.mark.needs("slurm")
def test_the_gpu_report_needs_no_mpirun(tmp_path, monkeypatch):
    venv.create(tmp_path / "env", symlinks=True)
    site = Path(sysconfig.get_path("purelib", vars={"base": tmp_path / "env"}))
    (site / "module.pth").write_text(
        f"import site; site.addsitedir({sysconfig.get_path('purelib')!r})"
    )
    output = tmp_path / "report.txt"
    command = ["sbatch", "--wait", f"--output={output}", "--cpus-per-task=1"]
    command += REPORT
    with slurm(monkeypatch) as cluster:
        folders = cluster.environment["PATH"].split(os.pathsep)
        path = [folder for folder in folders if not Path(folder, "mpirun").exists()]
        done = cluster.run(
            command,
            folder=ROOT,
            PATH=os.pathsep.join([str(tmp_path / "env/bin"), *path]),
            LD_LIBRARY_PATH=f"{os.environ['LD_LIBRARY_PATH']}:{sys.prefix}/lib",  # for mpi4py
        )
    text = output.read_text()
    print(text)
    assert (done.returncode, text.count("\npassed: ")) == (0, 3)
    assert re.search(r"\d+ passed", text)


@SLOW
@pytest.mark.timeout(600, method="signal")  # so that the cluster is taken down
@pytest.mark.needs("slurm")
def test_the_quick_start_on_two_slurm_nodes(tmp_path, monkeypatch):
    monkeypatch.setenv("MOCK_GPU_REPORT", str(tmp_path / "report"))
    (tmp_path / "train.py").write_text(scripts("docs/quickstart.md")[0])
    options = ("--site=generic-gpu", "--nodes=2", "--gpus-per-node=2", "--tasks-per-node=2")
    with slurm(monkeypatch) as cluster:
        done = cluster.hpc_dl(
            tmp_path, "submit", "train.py", *options, "--cpus-per-task=1", "--run-dir=run", "--wait"
        )
    log = (tmp_path / "run/job.log").read_text()
    assert done.returncode == 0, done.stderr + log
    assert "NCCL in device memory" in log, log
    # Four ranks in the preflight, and four in training.
    assert contexts(tmp_path / "report") == [[0]] * 4 + [[1]] * 4, log


@SLOW
def test_the_benchmark_of_make_test_gpu(hpc_dl):
    launch = ("launch", "--nproc-per-node", "gpu", ROOT / "benchmarks/gpu.py")
    output = hpc_dl(*launch, "steps", "--tiny", "--variants=all", "resnet50-32", "gpt2-2x512")
    assert len(re.findall(r"ms/step .* x DDP .* \d+ syncs", output)) == 2 * 9 + 1, output
    assert len(re.findall(r"hpc_dl\+graphed .* 0 syncs +audit \d+ ms", output)) == 2, output
    assert "One rank" not in output


@pytest.mark.slow
def test_the_loader_pins_its_batches_and_not_the_state_of_a_stream(launch):
    script = """
import random, torch
import hpc_dl.torch as hvd
hvd.init()
torch.cuda.set_device(hvd.local_rank())
class Noisy(torch.utils.data.Dataset):
    def __len__(self): return 4
    def __getitem__(self, index): return torch.rand(2)
class Stream(torch.utils.data.IterableDataset):
    def __iter__(self): return iter(torch.rand(4, 2))
    def state_dict(self): return {"random": (1, 2), "tensor": torch.ones(1)}
    def load_state_dict(self, state): pass
def pinning(samples): return torch.stack(samples).pin_memory()
workers = {"num_workers": 1, "multiprocessing_context": "fork"}
for dataset in (Noisy(), Stream()):
    for options in ({"pin_memory": True, **workers}, {"collate_fn": pinning}):
        loader = hvd.DataLoader(dataset, 2, **options)
        for batch in loader:
            assert batch.is_pinned(), options
            state = loader.state_dict()
        for worker in state.get("workers", []):
            assert worker["state"]["random"] == (1, 2) and not worker["state"]["tensor"].is_pinned()
print("pinned")"""
    assert "pinned" in launch(script, ranks=1)


#: Without an optimizer, nothing has imported Dynamo before the first call.
INFERENCE = """
import torch
import hpc_dl.torch as hvd

hvd.init()
function = hvd.graphed(lambda x: (2 * x).sum())
for _ in range(8):
    assert function(torch.ones(4, device=hvd.device())).item() == 8
assert function.replays, function.reason
"""


def test_a_script_without_an_optimizer_is_replayed(launch):
    launch(INFERENCE, ranks=1)
