"""Training steps of TensorFlow when ranks are lost and others join, also in traced graphs."""

import os

os.environ.setdefault("TF_CPP_MIN_LOG_LEVEL", "3")

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

import numpy as np
import pytest
import tensorflow as tf
from elastic_ranks import kill, run_ranks

import hpc_dl.tensorflow as hvd
from hpc_dl.comm.elastic.communicator import ElasticCommunicator
from hpc_dl.comm.tcp.member import Member
from hpc_dl.tensorflow import host

pytestmark = pytest.mark.system

FIRST, LOST_AT = 3, 4
#: Steps that the ranks take after one has joined, the last ones with other variables.
TOGETHER, OTHERS = 16, 4


@pytest.mark.slow
def test_a_graph_averages_over_the_ranks_that_there_are() -> None:
    """Dense and sparse gradients, and those of local variables, with the size read in each run."""
    joins, complete = threading.Event(), threading.Barrier(FIRST)

    def make_step() -> Any:
        w, table, own = (tf.Variable(np.zeros((8, 4), "f4"), name=n) for n in ("w", "t", "own"))

        @tf.function
        def step(x: Any) -> list[Any]:
            with tf.GradientTape() as tape:
                rows = tf.gather(table, [0, 0])
                loss = x * (tf.reduce_sum(w) + tf.reduce_sum(rows) / 2 + tf.reduce_sum(own))
            distributed = hvd.DistributedGradientTape(tape)
            distributed.register_local_source(own)
            dense, sparse, local = distributed.gradient(loss, [w, table, own])
            return [dense[0, 0], tf.convert_to_tensor(sparse)[0, 0], local[0, 0] / x]

        return step

    def work(comm: ElasticCommunicator, member: Member) -> dict[int, list[float]]:
        seen, step, position = dict[int, list[float]](), make_step(), np.array([0, 1 << 30])
        if comm.is_new:
            comm.wait_for_admission()
            comm.broadcast(position)
        done, end = position.tolist()
        while done < end:
            if done == LOST_AT and member.number < FIRST:
                complete.wait(60)  # what a killed rank has sent last may be lost
                if member.number == 1:
                    kill(member)
            if done == end - OTHERS:
                step = make_step()
            values = step(tf.constant(10.0**member.number))
            seen[done] = [round(float(v), 4) for v in values]
            done += 1
            if done == 2 * LOST_AT:
                joins.set()
            if comm.is_change_due:
                comm.change_members()
                done, end = comm.broadcast(np.array([done, done + TOGETHER])).tolist()
        return seen

    results = run_ranks(FIRST, work, joins)
    assert results[0] == results[2]
    assert len(results[3]) == TOGETHER
    assert results[3].items() <= results[0].items()
    for step, ranks in ((0, (0, 1, 2)), (LOST_AT + 1, (0, 2)), (max(results[0]), (0, 2, 3))):
        mean = np.mean([10.0**rank for rank in ranks])
        np.testing.assert_allclose(results[0][step], [mean, mean, 1 / len(ranks)], atol=1e-4)
    assert results[0][LOST_AT][:2] == [50.5, 50.5]


def test_threads_that_trace_at_the_same_time_get_one_counter(monkeypatch: pytest.MonkeyPatch):
    """Calls that count with different ones run in any order."""
    both = threading.Barrier(2)

    def make_slowly(*arguments: Any, **options: Any) -> object:
        with suppress(threading.BrokenBarrierError):
            both.wait(0.2)
        return object()

    monkeypatch.setattr(host, "_counter", None)
    monkeypatch.setattr(host, "_CallCounter", make_slowly)
    with ThreadPoolExecutor(2) as threads:
        first, second = threads.map(lambda _: host._call_counter(), range(2))
    assert first is second
