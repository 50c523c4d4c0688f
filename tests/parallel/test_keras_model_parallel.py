"""Checkpoints of models that ``keras.distribution.ModelParallel`` divides, on torch."""

from contextlib import contextmanager

import keras
import numpy as np
import pytest
from harness.components import missing
from keras_training import batch, equal_on_all_ranks

import hpc_dl.keras as hvd
from hpc_dl.checkpoint import Checkpointer
from hpc_dl.checkpoint.parts import generators, part_of
from hpc_dl.checkpoint.store import Store
from hpc_dl.errors import CheckpointError

if not hasattr(keras.src.backend.distribution_lib, "DTensorLayout"):
    missing("install Keras 3.16 or newer, which divides variables on torch")

import torch.distributed as dist

pytestmark = [
    pytest.mark.system,
    pytest.mark.ranks(2, backend="torch"),
    pytest.mark.ranks(1, 3, backend="torch", suite="slow"),
    pytest.mark.ranks(1, 2, 3, comm="horovod", backend="torch", suite="slow"),
    # Keras' own variables on torch, with NumPy 2.
    pytest.mark.filterwarnings("ignore:__array__ implementation:DeprecationWarning"),
]

COLUMNS = {
    ".*hidden/kernel": (None, "model"),
    ".*hidden/bias": ("model",),
    ".*out/kernel": ("model", None),
}
#: The parts are uneven, and on more than three ranks some are empty.
ROWS = {".*hidden/kernel": ("model", None), ".*out/kernel": (None, "model")}


@pytest.fixture
def folder(tmp_path):
    """A folder that all ranks share, while they have a process group of torch."""
    hvd.init()
    shared = hvd.broadcast_object(tmp_path)
    store = dist.FileStore(str(shared / "store"), hvd.size())
    dist.init_process_group("gloo", store=store, rank=hvd.rank(), world_size=hvd.size())
    hvd.allgather_object(None)  # Gloo fails on a rank that still connects when another leaves.
    yield shared / "checkpoints"
    dist.destroy_process_group()


@contextmanager
def divided(patterns, copies=False):
    """Divide variables that are made meanwhile, or let each rank have a copy; None: do neither."""
    if patterns is None:
        yield
        return
    shape = (hvd.size(), 1) if copies else (1, hvd.size())
    mesh = keras.distribution.DeviceMesh(shape, ("batch", "model"))
    layouts = keras.distribution.LayoutMap(mesh)
    layouts.update(patterns)
    distribution = keras.distribution.ModelParallel(
        layout_map=layouts, batch_dim_name="batch", auto_shard_dataset=False
    )
    with distribution.scope():
        yield


def model(width=12):
    keras.utils.set_random_seed(1)
    layers = [
        keras.Input((5,)),
        keras.layers.Dense(width, "tanh", name="hidden"),
        keras.layers.Dropout(0.2),
        keras.layers.Dense(3, name="out"),
    ]
    net = keras.Sequential(layers, name="net")
    net.compile(keras.optimizers.Adam(0.01, name="adam"), "mse")
    return net


def variables(net):
    return [*net.weights, *net.optimizer.variables]


def values(net):
    return [keras.ops.convert_to_numpy(v) for v in variables(net)]


def save_random(folder):
    """Save a model and an optimizer with other values in each element, and return these."""
    net, generator = model(), np.random.default_rng(0)
    net.optimizer.build(net.trainable_variables)
    for v in variables(net):
        v.assign(generator.uniform(1, 9, v.shape).astype(v.dtype))
    with Checkpointer(folder).track(model=net) as checkpoint:
        checkpoint.save(1)
    return values(net)


def restored_values(folder):
    net = model()
    with Checkpointer(folder).track(model=net) as checkpoint:
        assert checkpoint.restore() == 1
    return values(net)


def test_each_part_is_written_once_and_fits_other_layouts(folder):
    with divided(COLUMNS):
        saved = save_random(folder)
    (entry,) = Store(folder).contents().complete
    # Three variables, and two slots for each.
    assert len(entry.manifest.divided) == (9 if hvd.size() > 1 else 0)
    for record in entry.manifest.divided.values():
        pieces = [piece for box in record.boxes for piece in box.pieces]
        assert sum(piece.elements for piece in pieces) == np.prod(record.shape)
        assert {piece.file for piece in pieces} == set(range(hvd.size()))
    for layout in (ROWS, None):
        with divided(layout):
            np.testing.assert_equal(restored_values(folder), saved)


@pytest.mark.parametrize("copies", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_a_whole_model_and_copies_of_parts_are_divided(folder, copies):
    with divided(COLUMNS if copies else None, copies):
        saved = save_random(folder)
    with divided(COLUMNS):
        np.testing.assert_equal(restored_values(folder), saved)


def test_new_ranks_drop_the_same_units(folder):
    with divided(COLUMNS):
        part = part_of("", {"model": model(), "generators": generators()})
        part.load_rank_states([part.rank_state()], hvd.rank(), hvd.size())
        state = part.rank_state()
    assert equal_on_all_ranks([*state["model"]["seeds"], state["generators"]["torch"].numpy()])


@pytest.mark.slow
def test_another_model_is_refused(folder):
    with divided(COLUMNS):
        save_random(folder)
        with (
            pytest.raises(CheckpointError, match=r"hidden/kernel', float32\[5, 12\], where"),
            Checkpointer(folder).track(model=model(24)) as checkpoint,
        ):
            checkpoint.restore()


def fit(folder, epochs):
    net = model()
    with Checkpointer(folder, every_steps=2).track(model=net) as checkpoint:
        done = checkpoint.restore() or 0
        net.fit(
            *(x.astype("float32") for x in batch(0, 8)),
            batch_size=4,
            initial_epoch=done // 2,
            epochs=epochs,
            shuffle=False,
            verbose=0,
            callbacks=[hvd.callbacks.CheckpointCallback(checkpoint, done)],
        )
    return done, values(net)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:DTensor random operators")
def test_fit_goes_on_as_if_it_had_not_ended(folder):
    with divided(COLUMNS):
        _, straight = fit(folder / "straight", 2)
        fit(folder / "ended", 1)
        np.testing.assert_equal(fit(folder / "ended", 2), (2, straight))
