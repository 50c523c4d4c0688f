"""``fit`` trains, reports and saves while the file system does not answer."""

import keras
import numpy as np
import pytest
from stalled_files import StalledFiles

import hpc_dl.keras as hvd
from hpc_dl.checkpoint import Store
from hpc_dl.observe import read_metrics
from hpc_dl.world import reports

pytestmark = [
    pytest.mark.ranks(2, backend="tensorflow"),
    pytest.mark.ranks(2, backend=("torch", "jax"), suite="slow"),
    # Keras' own variables on torch, with NumPy 2.
    pytest.mark.filterwarnings("ignore:__array__ implementation:DeprecationWarning"),
]


def test_fit_waits_for_no_file_operation(tmp_path, monkeypatch):
    hvd.init()
    folder = hvd.broadcast_object(tmp_path)
    monkeypatch.setenv("HPC_DL_RUN_DIR", str(folder))
    monkeypatch.setattr("hpc_dl.observe.heartbeat.INTERVAL", 0.0)
    monkeypatch.setattr("hpc_dl.observe.heartbeat.POSITION_INTERVAL", 0.0)
    monkeypatch.setattr("hpc_dl.observe.step_times.run_folder", None)
    files = StalledFiles(folder)

    class Stall(keras.callbacks.Callback):
        """Stalls from the second step until the last epoch, which ends with a final save."""

        def on_train_batch_begin(self, batch, logs=None):
            if (self.epoch, batch) == (0, 1):
                files.stall()

        def on_epoch_begin(self, epoch, logs=None):
            self.epoch = epoch
            if epoch == 2:
                files.recover()

    model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(1)])
    model.compile(hvd.DistributedOptimizer(keras.optimizers.Adam()), "mse")
    callbacks = [
        Stall(),
        hvd.callbacks.BroadcastGlobalVariablesCallback(0),
        hvd.callbacks.MetricAverageCallback(),
        hvd.callbacks.ReportCallback(),
        hvd.callbacks.CheckpointCallback(folder / "checkpoints", every_steps=5),
    ]
    with files.mounted():
        try:
            model.fit(np.ones((6, 4)), np.ones(6), 2, epochs=3, verbose=0, callbacks=callbacks)
        finally:
            files.recover()
            reports.close(complete=False)
    assert hvd.allgather_object(files.waited_for) == [[], []]
    assert [entry.step for entry in Store(folder / "checkpoints").entries()] == [9, 5]
    assert [record["step"] for record in read_metrics(folder / "metrics.jsonl")] == [3, 6, 9]
