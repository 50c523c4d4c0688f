"""``init`` leaves TensorFlow's devices open, and collectives need only one inter-op thread."""

from pathlib import Path

import pytest
from launches import Launch

pytestmark = [pytest.mark.system, pytest.mark.needs("mpirun")]

SCRIPT = """
import tensorflow as tf
import hpc_dl.tensorflow as hvd

hvd.init(sys.argv[1], process_sets=[[0]])
# Like the selection of a GPU, this raises an error once TensorFlow is initialized.
tf.config.threading.set_inter_op_parallelism_threads(1)

@tf.function
def step(x):
    gathered = hvd.allgather(x)
    parts = [gathered, hvd.broadcast(x, 1), hvd.alltoall(gathered), hvd.allreduce(x, op=hvd.Sum)]
    return tf.concat(parts, 0)

print("found", step(tf.constant([RANK + 1])).numpy().tolist())
join = tf.function(hvd.join)
for busy in (0, 1):
    if RANK == busy:
        hvd.allreduce(tf.constant(1.0))
    print(f"rank {busy} was busy, and {int(join())} joined last")
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    "comm",
    [
        pytest.param("horovod", marks=pytest.mark.needs("horovod")),
        pytest.param("mpi", marks=pytest.mark.slow),
    ],
)
def test_a_graph_runs_with_one_thread(launch: Launch, comm: str, tmp_path: Path) -> None:
    # For a timeline and for process sets, `init` itself runs collectives.
    timeline = ("--env", f"HOROVOD_TIMELINE={tmp_path / 'timeline.json'}")
    outcome = launch(SCRIPT, comm, options=timeline)
    assert outcome.code == 0, outcome.err
    assert "found [1, 2, 2, 1, 1, 3]" in outcome.out
    assert "found [1, 2, 2, 2, 2, 3]" in outcome.out
    assert outcome.out.count("rank 0 was busy, and 0 joined last") == 2
    assert outcome.out.count("rank 1 was busy, and 1 joined last") == 2
