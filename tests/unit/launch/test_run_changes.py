"""A run directory is left as it was if its job is not queued."""

import pytest

from hpc_dl.launch.slurm.run_changes import RunChanges

pytestmark = pytest.mark.system


def test_a_file_that_is_replaced_twice_is_restored(tmp_path):
    for name in "ab":
        (tmp_path / name).write_text(name)
    with RunChanges(tmp_path) as changes:
        for name in "aab":
            changes.replace(name).write_text("new")
    assert {path.name: path.read_text() for path in tmp_path.iterdir()} == {"a": "a", "b": "b"}
