"""An adapter that cannot be imported is reported, unless its framework is not installed."""

import json

import pytest

from hpc_dl.cli import patch_check
from hpc_dl.errors import MissingComponentError


@pytest.mark.parametrize("kind", [ImportError, MissingComponentError])
@pytest.mark.parametrize(
    ("failing", "count"),
    [
        (("hpc_dl.keras",), 1),
        (("hpc_dl.keras", "keras"), 0),
        (("hpc_dl.keras.jax", "jax"), 0),
        (("hpc_dl.torch.lightning", "lightning"), 1),
        (("hpc_dl.torch.lightning", "lightning", "pytorch_lightning"), 0),
        (("hpc_dl.launch", "lightning", "pytorch_lightning"), 1),
    ],
)
def test_a_failed_import(monkeypatch, capsys, failing, count, kind):
    def import_module(name):
        if name.startswith(failing):
            raise kind("a name has moved")

    monkeypatch.setattr(patch_check, "import_module", import_module)
    monkeypatch.setattr(patch_check, "declared", [])
    monkeypatch.setattr(patch_check, "find_spec", lambda name: None if name in failing else name)
    patch_check.main()
    unfit = json.loads(capsys.readouterr().out)
    assert [entry[0] for entry in unfit] == [True] * count
    assert all("a name has moved" in entry[1] for entry in unfit)


@pytest.mark.parametrize(
    ("error", "is_broken"),
    [
        (AttributeError("_ARRAY_API not found"), True),
        (ModuleNotFoundError(name="tensorflow"), False),
    ],
)
def test_an_installed_framework_that_cannot_be_imported(monkeypatch, capsys, error, is_broken):
    def import_module(name):
        if "keras" in name:
            raise error

    monkeypatch.setattr(patch_check, "import_module", import_module)
    monkeypatch.setattr(patch_check, "declared", [])
    monkeypatch.setattr(patch_check, "find_spec", lambda name: name)
    patch_check.main()
    ((found, _, name),) = json.loads(capsys.readouterr().out)
    assert (found, name) == (is_broken, "hpc_dl.keras")
