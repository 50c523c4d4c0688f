"""The framework-independent part of ``hvd.predict``, without ``to=``."""

import itertools
from types import SimpleNamespace

import numpy as np
import pytest
from predicting import error_of, indices, on_threads, predict

from hpc_dl import prediction, world
from hpc_dl.core import resources
from hpc_dl.errors import DataError, MismatchError, OptionError
from hpc_dl.prediction import Batch, Stream, gathering, loop
from hpc_dl.prediction.batches import shares_of_meshes
from hpc_dl.prediction.outputs import Copier


def everything(x):
    width = 1 + x[0] % 3
    return {
        "square": np.outer(x, [1.0, 2.0]).astype(np.float32),
        "text": [f"sample {i}" for i in x],
        "wide": np.array([str(i) for i in x]),
        "more": (np.tile(x[:, None], width), [np.arange(i % 4) for i in x], None),
        "empty": np.empty((len(x), 0)),
    }


def stream_of(source, change=lambda batches: batches):
    return Stream(lambda seed: change(source.read(range(source.batches), seed)))


@pytest.mark.parametrize("is_stream", [False, True])
@pytest.mark.parametrize(("size", "samples"), [(1, 23), (3, 23), (3, 24), (4, 1), (4, 9)])
def test_every_rank_gets_the_result_of_one_process(size, samples, is_stream, monkeypatch):
    monkeypatch.setattr(gathering, "ROUND_BYTES", 100)
    source = indices(samples, 4)
    calls = [0] * size

    def counted(x):
        calls[world.rank()] += 1
        return everything(x)

    results = predict(size, counted, stream_of(source) if is_stream else source)
    parts = [everything(x.data) for x in source.read(range(source.batches), 0)]
    assert set(calls) == {-(-source.batches // size)}
    for result in results:
        for name in ("square", "wide", "empty"):
            expected = np.concatenate([x[name] for x in parts])
            np.testing.assert_array_equal(result[name], expected, strict=True)
        assert result["text"] == [f"sample {i}" for i in range(samples)]
        tiled, ragged, nothing = result["more"]
        assert isinstance(tiled, list if samples > 4 else np.ndarray)
        np.testing.assert_equal(list(tiled), [row for x in parts for row in x["more"][0]])
        np.testing.assert_equal(ragged, [np.arange(i % 4) for i in range(samples)])
        assert nothing is None


def test_a_copy_is_awaited_only_after_the_next_batch_has_been_launched(monkeypatch):
    monkeypatch.setattr(loop, "steps_to_next_exchange", lambda *_: 100)
    events = []

    class Delayed(Copier):
        def copy(self, tensor):
            self.last = np.zeros_like(tensor), tensor
            events.append(f"launch {tensor[0]}")
            return self.last[0]

        def fence(self):
            target, source = self.last
            return lambda: (np.copyto(target, source), events.append(f"wait {source[0]}"))

    (result,) = predict(1, lambda x: x, indices(4, 1), copier=Delayed())
    assert result.tolist() == [0, 1, 2, 3]
    assert events[2:] == ["launch 1", "launch 2", "wait 1", "launch 3", "wait 2", "wait 3"]


def test_an_output_buffer_may_be_reused():
    buffer = np.zeros(4, np.int64)

    def overwrite(x):
        buffer[:] = x
        return buffer, list(buffer[:, None])

    ((array, rows),) = predict(1, overwrite, indices(20, 4))
    assert array.tolist() == np.concatenate(rows).tolist() == list(range(20))


@pytest.mark.parametrize(
    ("wrong", "message"),
    [
        (lambda x: {"y": x[1:]}, "batch 7 has 4 samples, but output['y'] has 3 rows"),
        (lambda x: {"y": [x, x]}, "put several outputs into a tuple"),
        (lambda x: {"y": x.sum()}, "output['y'] of batch 7 is a scalar"),
        (lambda x: {"y": 0.5}, "output['y'] of batch 7 is of type float"),
        (
            lambda x: {"y": x, "z": x},
            "output['z'] is an array of int64 with 1 dimension in batch 7",
        ),
        (lambda x: {"y": x / 2}, "output['y'] is an array of float64 with 1 dimension in batch 7"),
        (lambda x: {"y": x[:, None]}, "with 2 dimensions in batch 7"),
        (lambda x: None, "in batch 7"),
    ],
)
def test_a_bad_output_is_named_on_all_ranks(wrong, message):
    results = predict(3, lambda x: wrong(x) if x[0] == 28 else {"y": x}, indices(60, 4))
    assert message in error_of(results, DataError)


def test_nothing_to_return_is_an_error():
    assert "no output" in error_of(predict(2, lambda x: None, indices(8, 4)), DataError)
    for source in (indices(0, 4), stream_of(indices(0, 4))):
        assert "no samples" in error_of(predict(2, everything, source), DataError)


def test_a_result_that_cannot_fit_is_refused_early(monkeypatch):
    monkeypatch.setattr(resources, "memory", lambda: 1e6)
    calls = itertools.count()

    def wide(x):
        next(calls)
        return np.zeros((len(x), 100))

    assert "to=" in error_of(predict(2, wide, indices(4000, 4)), DataError)
    assert next(calls) < 40
    # Its first batches alone would suggest a result of 1.6 MB on each rank.
    results = predict(2, lambda x: np.zeros((4, 500 if x[0] < 8 else 1)), indices(400, 4))
    assert len(results[0]) == 400


@pytest.mark.parametrize(
    "change",
    [
        lambda batches: itertools.islice(batches, world.rank(), None, 2),
        lambda batches: itertools.islice(batches, 9 - world.rank()),
        lambda batches: itertools.islice(batches, 9 * world.rank()),
        lambda batches: (Batch(SimpleNamespace(x=x.data + world.rank()), 4) for x in batches),
    ],
)
def test_a_stream_that_differs_between_ranks_is_refused(change):
    results = predict(2, lambda x: np.zeros(4), stream_of(indices(40, 4), change))
    assert "whole stream" in error_of(results, DataError)


def test_a_stream_cannot_be_stored(tmp_path):
    results = predict(2, everything, stream_of(indices(8, 4)), to=tmp_path / "out")
    assert "cannot resume a stream" in error_of(results, OptionError)
    assert not list(tmp_path.iterdir())


def test_other_calls_and_other_datasets_are_mismatches():
    def lone():
        if world.rank():
            return world.broadcast_object(1)
        return prediction.predict(lambda x, _: x, indices(8, 4))

    def uneven():
        return prediction.predict(lambda x, _: x, indices(8 + world.rank(), 4))

    for call, named in ((lone, "predict"), (uneven, "samples=9")):
        for error in on_threads(2, call):
            assert isinstance(error, MismatchError)
            assert named in str(error)


@pytest.mark.parametrize(("size", "samples"), [(1, 23), (3, 3), (3, 23), (3, 28)])
def test_comparing_the_ranks_costs_at_most_one_step(size, samples):
    calls = [0] * size

    def rounded_differently(x):
        calls[world.rank()] += 1
        masked = np.where(x % 2, -np.inf, np.nan)
        return x, x * (1 + 0.02 * world.rank()), x + world.rank(), masked, np.empty((len(x), 0))

    source = indices(samples, 4)
    for result in predict(size, rounded_differently, source, compare_ranks=True):
        assert result[0].tolist() == list(range(samples))
    assert set(calls) == {1 + -(-(source.batches - 1) // size)}


def test_ranks_with_other_weights_are_refused():
    def scale(x):
        return {"label": x / 1, "score": x * (2.0 if world.rank() == 2 else 1.0)}

    message = error_of(predict(3, scale, indices(40, 4), compare_ranks=True), MismatchError)
    assert "batch 0, and its output['score'] differs by up to 3, with values of up to 6" in message


def test_a_function_with_a_generator_of_its_own_is_no_mismatch():
    flips = [itertools.cycle([1.0, 1.0, 1.0, -1.0]), itertools.repeat(-1.0)]
    results = predict(
        2, lambda x: x * next(flips[world.rank()]), indices(40, 4), compare_ranks=True
    )
    assert np.abs(results[1]).tolist() == list(range(40))


def test_a_tuple_of_samples_is_named():
    results = predict(1, lambda x: (x, tuple({"boxes": np.ones(3)} for _ in x)), indices(8, 4))
    assert "the tuple output[1] has one entry for each sample" in error_of(results, DataError)


def test_the_ranks_of_a_model_replica_get_the_same_batches():
    def main():
        mesh = world.mesh(pipeline=2, tensor=2)

        def stage(x, _):
            assert len({tuple(x) for x in world.allgather_object(x, process_set=mesh.tensor)}) == 1
            first = world.allgather_object(x, process_set=mesh.pipeline)[0]
            return (first * 2.0 if mesh.pipeline_rank else None), x

        return prediction.predict(stage, indices(11, 4), compare_ranks=True)

    for doubled, labels in on_threads(8, main):
        assert (doubled.tolist(), labels.tolist()) == (list(range(0, 22, 2)), list(range(11)))


def test_shares_suit_all_meshes_of_the_job():
    pairs = np.arange(8).reshape(4, 1, 1, 2)
    crossed = np.array([0, 2, 1, 3, 4, 6, 5, 7]).reshape(4, 2, 1, 1)
    sharded = np.arange(8).reshape(1, 1, 8, 1)
    assert shares_of_meshes([sharded], 8).tolist() == list(range(8))
    assert shares_of_meshes([pairs, sharded, crossed], 8).tolist() == [0] * 4 + [1] * 4


def test_given_shares_must_be_complete():
    def main(size):
        return prediction.predict(lambda x, _: x, indices(9, 2), share=(world.rank() // 2, size))

    assert on_threads(4, lambda: main(2))[3].tolist() == list(range(9))
    assert all(isinstance(x, OptionError) for x in on_threads(4, lambda: main(3)))
