"""The verdicts of `hpc-dl rehearse`, with each start running as one rank in this process."""

import functools
import os

import numpy as np
import pytest
from local_rehearsal import prepare, rehearse_here
from rehearsed_scripts import TORCH

from hpc_dl.checkpoint.rehearsal.fingerprints import fingerprint, leaves
from hpc_dl.checkpoint.rehearsal.records import Fingerprint, Record, Step
from hpc_dl.checkpoint.rehearsal.verdict import judge
from hpc_dl.cli import rehearse as cli


@pytest.fixture
def rehearse(tmp_path, monkeypatch):
    prepare(tmp_path, monkeypatch)
    return functools.partial(rehearse_here, TORCH)


@pytest.mark.parametrize(
    ("words", "code", "text"),
    [
        ("", 0, "from step 17, the tracked state was equal in each of 7 steps, up to step 24"),
        pytest.param("--steps 20", 0, "their total were not compared", marks=pytest.mark.slow),
        ("warmup --steps 20", 0, "no loss so far: `agent.target`, `frozen`"),
        pytest.param("best", 0, "7 steps", marks=pytest.mark.slow),
        pytest.param("bundled average scheduler", 0, "7 steps", marks=pytest.mark.slow),
        ("clock", 0, "differ in every start: progress/time"),
        pytest.param("step epochs", 0, "from step 16", marks=pytest.mark.slow),
        ("step epochs rng", 1, "first differs after step 24"),
        ("scheduler", 1, "checkpoint.track(scheduler=scheduler)"),
        pytest.param(
            "optimizer", 1, "checkpoint.track(optimizer=optimizer)", marks=pytest.mark.slow
        ),
        ("average", 1, "checkpoint.track(average=average)"),
        pytest.param(
            "average late --steps 20",
            1,
            "checkpoint.track(average=average)",
            marks=pytest.mark.slow,
        ),
        ("target", 1, "checkpoint.track(target=agent.target)"),
        pytest.param("copies", 1, "checkpoint.track(extra=extra)", marks=pytest.mark.slow),
        ("sampler", 1, "checkpoint.track(sampler=sampler)"),
        ("rng", 1, "model/0.weight"),
        ("progress", 1, "checkpoint.track(progress=progress"),
        pytest.param("progress jitter", 1, "first differs after step 18", marks=pytest.mark.slow),
        ("range", 1, "trained until step 24, but the resumed one goes on"),
        ("restore", 1, "begins with step 1, but step 18 was next"),
        ("dated", 1, "the same name in every start"),
        ("jitter", 2, "also differ from each other"),
        pytest.param(
            "scheduler --steps 6",
            2,
            "is not tracked, and has not stepped yet",
            marks=pytest.mark.slow,
        ),
        ("lazy", 2, "`extra` was created during training"),
        pytest.param("idle", 2, "No weight has changed", marks=pytest.mark.slow),
        pytest.param("step", 2, "ends too soon", marks=pytest.mark.slow),
        ("step save", 2, "never saves"),
        ("strategy=hogwild", 2, "is asynchronous"),
    ],
)
def test_the_verdict_names_the_omission(rehearse, tmp_path, words, code, text):
    found, output = rehearse(words)
    assert found == code, output
    assert text in output
    assert output.count("changes, but is not tracked") <= 1
    assert os.listdir(tmp_path) == ["train.py"]


def test_the_attributes_of_keras_callbacks_are_compared_by_name():
    callbacks = {"EarlyStopping": [("wait", ("value", 1)), ("best", ("value", 0.5))]}
    paths = dict(leaves({"model": {"fit": {"callbacks": callbacks}}}))
    assert list(paths) == [f"model/fit/callbacks/EarlyStopping/{x}" for x in ("wait", "best")]
    assert list(paths.values()) == [1, 0.5]


@pytest.mark.parametrize(
    ("digest", "code"), [pytest.param("#same", 0, marks=pytest.mark.slow), ("#other", 1)]
)
def test_a_variable_that_keras_renames_is_compared_by_value(digest, code):
    def start(numbers, path, text):
        return [Record([Step(n, {path: Fingerprint(text, True)}, [], {}) for n in numbers])]

    first = start([1, 2], "adam/momentum", "#same")
    assert judge(first, [1], lambda _: start([2], "adam/adam/momentum", digest)).code == code


@pytest.mark.slow
def test_slow_steps_shorten_the_default_length(rehearse, monkeypatch):
    monkeypatch.setattr(cli, "_SECONDS", 0.0)
    code, output = rehearse("")
    assert code == 0, output
    assert "up to step 2." in output


@pytest.mark.parametrize(
    ("update", "error", "code"),
    [
        pytest.param(1e-2, 1e-7, 2, marks=pytest.mark.slow),
        (1e-2, 2e-5, 2),
        pytest.param(1e-2, 1e-3, 1, marks=pytest.mark.slow),
        (1e-7, 1e-7, 1),
    ],
)
def test_rounding_is_small_beside_both_the_values_and_their_update(update, error, code):
    weights = np.random.default_rng(0).normal(size=40_000)

    def step(number, factor):
        return Step(number, {"weights": fingerprint(weights * factor)}, [], {})

    first = [Record([step(1, 1), step(2, 1 + update)])]
    verdict = judge(first, [1], lambda _: [Record([step(2, 1 + update + error)])])
    text = " ".join(verdict.lines)
    assert verdict.code == code
    assert ("size of rounding" in text) == (code == 2)
    assert float(text.split("about ")[1].split()[0]) == pytest.approx(error, rel=0.5)


def test_a_difference_in_one_element_is_measured():
    table = np.ones(100_000, np.float32)
    table[0] = -np.inf
    before = fingerprint(table).sketch
    table[54_321] += 3
    assert np.linalg.norm(np.subtract(before, fingerprint(table).sketch)) == pytest.approx(3)
