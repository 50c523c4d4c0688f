"""What hpc_dl replaces in the real libraries, and what happens when one of them changes."""

import json
import os
import subprocess
import sys
from pathlib import Path

import patch_probes
import pytest
from launches import Launch

import hpc_dl
from hpc_dl.cli.patch_check import MODULES

pytestmark = pytest.mark.system

GROUPS = ["torch", *(pytest.param(name, marks=pytest.mark.slow) for name in ("trainers", "keras"))]


@pytest.mark.parametrize("group", GROUPS)
def test_each_entry_point_replaces_only_the_recorded_attributes(group: str) -> None:
    assert (
        patch_probes.run("replaced", group) == json.loads(patch_probes.GOLDEN.read_text())[group]
    ), (
        "if this is intended, run `python tests/support/patch_probes.py record`, and update "
        "docs/contributing/process.md"
    )


@pytest.mark.slow
@pytest.mark.parametrize("group", GROUPS)
def test_each_missing_target_gets_a_warning_or_a_refusal(group: str) -> None:
    handled = patch_probes.run("removed", group)
    assert len(handled) > 20
    assert [target for target in handled if not handled[target]] == []


def test_the_doctor_knows_every_module_that_declares_a_patch() -> None:
    root = Path(hpc_dl.__file__).parent
    files = [path for path in root.rglob("*.py") if "\n@patch(" in path.read_text()]
    names = {".".join(path.relative_to(root).with_suffix("").parts) for path in files}
    assert names <= set(MODULES)


RENAMED = """
import torch, torch.distributed as dist
from torch._dynamo.symbolic_convert import InstructionTranslator as translator
current_tx = vars(translator)["current_tx"]
del translator.current_tx

dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
model(torch.ones(1)).backward()
optimizer = torch.optim.SGD(model.parameters(), 0.1)
optimizer.step()
dist.destroy_process_group()
print("trained", file=sys.stderr)

import hpc_dl.torch as hvd
translator.current_tx = current_tx  # Dynamo itself would use the new name.
hvd.init()
optimizer = hvd.DistributedOptimizer(optimizer)
optimizer.step()
for function in (lambda: hvd.allreduce(torch.ones(1)), optimizer.step):
    try:
        torch.compile(function, backend="eager")()
    except Exception as error:
        print(type(error).__name__)
"""


@pytest.mark.slow
@pytest.mark.needs("mpirun")
def test_a_changed_dynamo_affects_only_compiled_calls_of_hpc_dl(
    launch: Launch, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    done = launch(RENAMED, ranks=1)
    assert (done.code, done.out.split()) == (0, ["UnsupportedError"] * 2), done.err
    assert [part.count("current_tx is missing") for part in done.err.split("trained")] == [0, 1]


@pytest.mark.slow
def test_the_group_helper_of_a_supervised_job_takes_torchs_keywords(tmp_path: Path) -> None:
    """Libraries call it for a second world, such as that of an inference engine."""
    script = """
import datetime, torch.distributed as dist
dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
dist.distributed_c10d._new_process_group_helper(
    group_size=1, group_rank=0, global_ranks_in_group=[], backend="gloo", store=dist.HashStore(),
    group_name="second", timeout=datetime.timedelta(seconds=60),
)"""
    environ = os.environ | {"HPC_DL_ATTACH": str(tmp_path / "outcome"), "HPC_DL_MONITOR": "0"}
    command = [sys.executable, "-c", script]
    subprocess.run(command, env=environ, cwd=tmp_path, timeout=120, check=True)
