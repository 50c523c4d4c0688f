"""Unsupported versions of the frameworks are refused when an adapter is imported."""

import configparser
import os
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from hpc_dl.core.framework_versions import SUPPORTED, check_versions
from hpc_dl.errors import MissingComponentError
from hpc_dl.training.keras_api import default_keras, is_layer


@pytest.mark.parametrize(
    ("adapter", "module", "version", "advice"),
    [
        ("torch", "torch", "2.5.1", "PyTorch >=2.6"),
        ("tensorflow", "tensorflow", "1.15.5", "TensorFlow >=2.20,<3"),
        ("tensorflow.keras", "tensorflow", "2.19.1", "TensorFlow >=2.20,<3"),
        ("keras", "keras", "2.15.0", "Keras >=3.10,<4"),
        ("keras", "keras", "3.9.2", "Keras >=3.10,<4"),
        ("keras", "keras", "4.0.0", "Keras >=3.10,<4"),
    ],
)
def test_an_adapter_names_the_versions_that_work(adapter, module, version, advice, tmp_path):
    (tmp_path / f"{module}.py").write_text(f"__version__ = {version!r}\n")
    result = subprocess.run(
        [sys.executable, "-c", f"import hpc_dl.{adapter}"],
        env={**os.environ, "PYTHONPATH": str(tmp_path)},
        capture_output=True,
        text=True,
        timeout=120,
    )
    error = result.stderr.splitlines()[-1]
    assert f"{version} is not supported" in error
    assert advice in error


@pytest.mark.parametrize(
    ("version", "works"),
    [("2.19.0", False), ("2.9.0", False), ("2.20.0a0+site", True), ("2.100.0.dev2026", True)],
)
def test_versions_are_compared_as_numbers(version, works, monkeypatch):
    monkeypatch.setitem(sys.modules, "tf_keras", SimpleNamespace(__version__=version))
    if works:
        check_versions("tf_keras")
    else:
        with pytest.raises(MissingComponentError, match=r"pip install 'tf_keras>=2\.20,<3'"):
            check_versions("tf_keras")


def test_the_oldest_versions_are_those_that_pip_installs():
    setup = configparser.ConfigParser()
    setup.read(Path(__file__).parents[3] / "setup.cfg")
    extras = setup["options.extras_require"]
    required = (extras["tensorflow"] + extras["keras2"] + extras["torch"] + extras["jax"]).split()
    for module, (_, (major, minor)) in SUPPORTED.items():
        assert f"{module}>={major}.{minor}" in required or module == "horovod"  # no wheels


@pytest.mark.parametrize(
    ("setting", "backend", "expected"),
    [
        (None, "tensorflow", "tf_keras"),
        (None, "torch", "keras"),
        ("0", "tensorflow", "keras"),
        ("True", "tensorflow", "tf_keras"),
    ],
)
def test_which_keras_creates_objects_if_both_are_imported(setting, backend, expected, monkeypatch):
    monkeypatch.setenv("TF_USE_LEGACY_KERAS", setting or "")
    for name in ("keras", "tf_keras"):
        module = SimpleNamespace(name=name, backend=SimpleNamespace(backend=lambda: backend))
        monkeypatch.setitem(sys.modules, name, module)
    assert default_keras().name == expected


def test_a_missing_keras_2_is_named(monkeypatch):
    monkeypatch.setenv("TF_USE_LEGACY_KERAS", "1")
    monkeypatch.setitem(sys.modules, "tf_keras", None)
    with pytest.raises(MissingComponentError, match="pip install tf_keras"):
        default_keras()


def test_an_old_keras_is_refused_without_the_keras_adapter(monkeypatch):
    monkeypatch.setitem(sys.modules, "keras", SimpleNamespace(__version__="2.15.0"))
    model = type("Model", (), {"__module__": "keras.src.engine.training"})()
    with pytest.raises(MissingComponentError, match=r"Keras 2\.15\.0 is not supported"):
        is_layer(model)
