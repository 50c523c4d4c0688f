"""Train on two ranks with each main feature, and compare with one process or a resumed run.

hpc-dl launch -n 2 smoke.py torch|trainers|keras-torch|keras-tensorflow
"""

import os
import sys
from contextlib import contextmanager

import numpy as np

from hpc_dl.checkpoint import Checkpointer
from hpc_dl.errors import UnsupportedError

X = np.random.default_rng(0).normal(size=(16, 64)).astype(np.float32)
Y = X[:, :8].copy()


def mlp():
    import torch

    torch.manual_seed(0)
    return torch.nn.Sequential(*(torch.nn.Linear(64, n) for n in (64, 64, 64, 8)))


def train(model, optimizer, rows=slice(None), steps=2):
    import torch

    for _ in range(steps):
        optimizer.zero_grad()
        output = model(torch.from_numpy(X[rows]))
        torch.nn.functional.mse_loss(output, torch.from_numpy(Y[rows])).backward()
        optimizer.step()
    return model


def sgd(model):
    import torch

    return torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)


@contextmanager
def needs_torch(minimum):
    """Accept an error that names the version, if torch is older than that."""
    import torch

    try:
        yield
    except UnsupportedError as error:
        if torch.__version__ >= minimum or f"PyTorch {minimum} or newer" not in str(error):
            raise


def check_torch():
    import torch
    import torch.distributed as dist

    import hpc_dl.torch as hvd

    hvd.init()
    rows, alone = slice(hvd.rank(), None, hvd.size()), mlp()
    expected = train(alone, sgd(alone)).state_dict()
    assert hvd.allgather(torch.tensor([hvd.rank()])).tolist() == [0, 1]

    lossy = [{"compression": "int8"}, {"compression": "powersgd"}, {"strategy": "local_sgd"}]
    for number, options in enumerate([{}, {"shard": "optimizer"}, {"shard": "gradients"}, *lossy]):
        for _ in range(2):  # The second step follows a restore.
            model = mlp()
            optimizer = hvd.DistributedOptimizer(sgd(model), model.named_parameters(), **options)
            with Checkpointer(f"run{number}").track(model=model, optimizer=optimizer) as checkpoint:
                step = checkpoint.restore() or 0
                train(model, optimizer, rows, steps=1)
                checkpoint.save(step + 1)
        tolerance = {"atol": 0.05, "rtol": 0} if options in lossy else {}
        torch.testing.assert_close(model.state_dict(), expected, **tolerance)

    dist.init_process_group("hpc_dl")
    model = mlp()
    train(torch.nn.parallel.DistributedDataParallel(model), sgd(model), rows)
    torch.testing.assert_close(model.state_dict(), expected)

    x, y, start = torch.from_numpy(X), torch.from_numpy(Y), mlp()
    with needs_torch("2.7"):
        stage = hvd.pipeline(mlp(), microbatches=4, example_inputs=x, mesh=hvd.mesh(pipeline=2))
        loss = stage.step(x, y, torch.nn.functional.mse_loss)
        assert abs(float(loss) - torch.nn.functional.mse_loss(start(x), y).item()) < 1e-5

    with needs_torch("2.7"):
        model = mlp()
        hvd.shard_in_node(model)
        whole = {k: p.full_tensor() for k, p in train(model, sgd(model), rows).state_dict().items()}
        torch.testing.assert_close(whole, dict(expected))


def check_trainers():
    import lightning
    import torch
    import transformers

    import hpc_dl.lightning
    import hpc_dl.transformers

    data = [
        {"x": torch.from_numpy(x), "labels": torch.from_numpy(y)} for x, y in zip(X, Y, strict=True)
    ]

    # On several CPU ranks, Transformers 4 loads its optimizer onto a device that torch rejects.
    torch.serialization.register_package(
        0, lambda _: None, lambda x, at: x if at == "cpu:0" else None
    )

    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layers = mlp()

        def forward(self, x, labels):
            return {"loss": torch.nn.functional.mse_loss(self.layers(x), labels)}

        def training_step(self, batch):
            return self(**batch)["loss"]

        def configure_optimizers(self):
            return sgd(self)

    def with_lightning(folder, steps):
        model = Model()
        trainer = lightning.Trainer(
            strategy="hpc_dl",
            max_steps=steps,
            callbacks=[hpc_dl.lightning.CheckpointCallback(folder)],
            logger=False,
            enable_checkpointing=False,
            enable_progress_bar=False,
        )
        trainer.fit(model, torch.utils.data.DataLoader(data, batch_size=2))
        assert (trainer.world_size, trainer.global_step) == (2, steps)
        return model.state_dict()

    def with_transformers(folder, steps):
        model = Model()
        args = transformers.TrainingArguments(
            folder,
            max_steps=steps,
            per_device_train_batch_size=2,
            lr_scheduler_type="constant",
            learning_rate=0.01,
            use_cpu=True,
            report_to=[],
            disable_tqdm=True,
        )
        callbacks = [hpc_dl.transformers.CheckpointCallback()]
        trainer = transformers.Trainer(model, args, train_dataset=data, callbacks=callbacks)
        trainer.train(resume_from_checkpoint=hpc_dl.transformers.last_checkpoint(folder))
        torch.distributed.barrier()
        assert (args.world_size, trainer.state.global_step) == (2, steps)
        return model.state_dict()

    for fit in (with_transformers, with_lightning):
        expected = fit(f"{fit.__name__}-whole", 8)
        fit(fit.__name__, 4)
        torch.testing.assert_close(fit(fit.__name__, 8), expected)


def check_keras():
    import keras

    import hpc_dl.keras as hvd

    hvd.init()

    def build(wrap=lambda optimizer: optimizer):
        keras.utils.set_random_seed(0)
        model = keras.Sequential([keras.Input((64,)), *map(keras.layers.Dense, (64, 8))])
        model.compile(wrap(keras.optimizers.SGD(0.1, momentum=0.9)), "mse")
        return model

    rows, alone = slice(hvd.rank(), None, hvd.size()), build()
    alone.fit(X, Y, batch_size=16, epochs=2, verbose=0)
    for shard in (None, "optimizer"):
        for _ in range(2):  # The second step follows a restore.
            model = build(lambda own, shard=shard: hvd.DistributedOptimizer(own, shard=shard))
            with Checkpointer(f"run-{shard}").track(model=model) as checkpoint:
                step = checkpoint.restore() or 0
                model.fit(X[rows], Y[rows], batch_size=8, verbose=0)
                checkpoint.save(step + 1)
        for ours, expected in zip(model.get_weights(), alone.get_weights(), strict=True):
            np.testing.assert_allclose(ours, expected, atol=1e-5)


if __name__ == "__main__":
    framework, _, backend = sys.argv[1].partition("-")
    os.environ["KERAS_BACKEND"] = backend or "torch"
    os.environ["CUDA_VISIBLE_DEVICES"] = ""
    os.environ["USE_TF"] = "0"  # Transformers 4 cannot be imported beside Keras 3 otherwise.
    {"torch": check_torch, "trainers": check_trainers, "keras": check_keras}[framework]()
    libraries = {"torch", "numpy", "keras", "lightning", "transformers", "tensorflow"}
    used = [f"{n} {sys.modules[n].__version__}" for n in sorted(libraries & sys.modules.keys())]
    print(f"passed on Python {sys.version.split()[0]} with", ", ".join(used))
