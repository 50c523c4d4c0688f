"""The checkpoints that earlier releases saved in mid-epoch open, and their programs continue."""

import json
import shutil
import sys
from unittest import mock

import numpy as np
import pytest
from stored_programs import PROGRAMS, STORED

from hpc_dl import world
from hpc_dl.checkpoint import Store

pytestmark = pytest.mark.system

#: The release, the program of `stored_programs`, and the schema of its checkpoint.
TORCH = [
    ("92707bf", "topk", 1),
    ("92707bf", "delayed", 1),
    ("92707bf", "diloco", 1),
    ("92707bf", "server", 1),
    ("91a63e8", "sharded", 2),
    ("9791634", "sharded", 3),
    ("0.2.0", "topk", 1),
    ("0.2.0", "diloco", 1),
    ("0.2.0", "post_local", 1),
    ("0.5.0", "loader", 1),
    ("0.5.0", "stream", 1),
    ("0.5.0", "eden", 1),
    ("0.6.0", "loader", 1),
    ("0.6.0", "stream", 1),
    ("0.6.0", "topk", 1),
    ("0.6.0", "eden_warmup", 1),
    ("0.6.0", "auto", 1),
    ("0.6.0", "delayed", 1),
    ("0.6.0", "diloco", 1),
    ("0.6.0", "post_local", 1),
    ("0.6.0", "server", 1),
]
LIGHTNING = [("0.5.0", "lightning", 1), ("0.6.0", "lightning", 1)]
KERAS = [("0.5.0", "keras_dataset", 1), ("0.6.0", "keras_dataset", 1), ("0.6.0", "keras_fit", 1)]
#: This run now gets the default warm-up, so it takes other steps from the restored weights.
DIFFERENT_STEPS = {("0.5.0", "eden")}


def resume(release, program, schema, tmp_path):
    """Check that a program goes through the weights that it had in that release."""
    folder = tmp_path / "checkpoints"
    shutil.copytree(STORED / release / program, folder)
    (entry,) = Store(folder).entries()
    Store(folder).verify(entry)
    assert entry.manifest.schema == schema

    world.init_framework()
    paths = world.current().comm.allgather(np.frombuffer(bytes(folder), np.uint8))
    # The same command continues the run. With another seed, only what is restored can be right.
    with mock.patch.object(sys, "argv", entry.manifest.facts["command"].split()):
        found = PROGRAMS[program](paths[0].tobytes().decode(), seed=100)
    expected = json.loads((folder / "expected.json").read_text())[world.rank()]
    assert np.shape(found) == np.shape(expected)
    assert np.isfinite(found).all()
    end = 1 if (release, program) in DIFFERENT_STEPS else None
    np.testing.assert_allclose(found[:end], expected[:end], atol=1e-5)


@pytest.mark.ranks(2)
@pytest.mark.parametrize(("release", "program", "schema"), TORCH)
def test_torch_continues(release, program, schema, tmp_path):
    resume(release, program, schema, tmp_path)


@pytest.mark.ranks(2)
@pytest.mark.needs("lightning")
@pytest.mark.filterwarnings("ignore")  # Lightning gives advice on workers and on Slurm.
@pytest.mark.parametrize(("release", "program", "schema"), LIGHTNING)
def test_lightning_continues(release, program, schema, tmp_path):
    try:
        resume(release, program, schema, tmp_path)
    finally:  # The strategy has created a default group, and later tests create their own.
        if (dist := sys.modules["torch.distributed"]).is_initialized():
            dist.destroy_process_group()


@pytest.mark.ranks(2, backend="tensorflow")
@pytest.mark.parametrize(("release", "program", "schema"), KERAS)
def test_keras_continues(release, program, schema, tmp_path):
    resume(release, program, schema, tmp_path)


def test_the_tables_list_all_recorded_programs():
    recorded = {path.parts[-3:-1] for path in STORED.glob("*/*/expected.json")}
    assert recorded == {row[:2] for row in (*TORCH, *LIGHTNING, *KERAS)}
