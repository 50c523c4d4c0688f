"""Models in stages: with a rank that is lost, and with copies of each stage."""

from pathlib import Path

import pytest
from launches import Launch

pytestmark = [pytest.mark.system, pytest.mark.needs("mpirun")]

SCRIPT = """
import signal
import torch
import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer

folder, mark = sys.argv[1:]
def make():
    return torch.nn.Sequential(*(torch.nn.Linear(5, 5) for _ in range(4)))
def batch(step):
    return torch.sin(torch.arange(40.0).view(8, 5) * (step + 1))
def loss_fn(x, target):
    return (x - target).square().mean()

hvd.init()
mesh = hvd.mesh(pipeline=2)
torch.manual_seed(1)
stage = hvd.pipeline(make, microbatches=2, example_inputs=batch(0), mesh=mesh)
optimizer = torch.optim.Adam(stage.parameters())
with Checkpointer(folder, async_save=False) as checkpoint:
    checkpoint.track(model=stage.module, optimizer=optimizer)
    first = checkpoint.restore() or 0
    for step in range(first, 6):
        x = batch(step)
        stage.step(x, x, loss_fn)
        optimizer.step()
        optimizer.zero_grad()
        if step == 2:
            checkpoint.save(3)
        if step == 4 and not os.path.exists(mark):
            hvd.barrier()
            if hvd.rank() == 1:
                open(mark, "w").close()
                os.kill(os.getpid(), signal.SIGKILL)

torch.manual_seed(1)
alone = make()
optimizer = torch.optim.Adam(alone.parameters())
for step in range(6):
    loss_fn(alone(batch(step)), batch(step)).backward()
    optimizer.step()
    optimizer.zero_grad()
whole = alone.state_dict()
for name, x in stage.state_dict().items():
    torch.testing.assert_close(x, whole[name])
print("from step", first, "with", *stage.state_dict())
"""


@pytest.mark.slow  # 11 s: two ranks load torch and its pipelines twice
def test_a_lost_rank_is_named_and_the_training_goes_on(launch: Launch, tmp_path: Path) -> None:
    done = launch(SCRIPT, tmp_path / "saved", tmp_path / "mark", options=("--max-restarts", 1))
    assert done.code == 0, done.err
    assert "rank 1 was killed by signal 9 (SIGKILL)" in done.err
    for stage in ("0.weight 0.bias 1.weight 1.bias", "2.weight 2.bias 3.weight 3.bias"):
        assert f"from step 3 with {stage}\n" in done.out


#: Trains two steps with each number of stages that it is given, from the checkpoint before.
COPIES = """
import torch
import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer

folder, first, *divisions = sys.argv[1], *map(int, sys.argv[2:])
def make():
    return torch.nn.Sequential(*(torch.nn.Linear(5, 5) for _ in range(4)))
def batch(step):
    return torch.sin(torch.arange(40.0).view(8, 5) * (step + 1))
def sgd(model):  # Adam would hide a sum of gradients in place of their average.
    return torch.optim.SGD(model.parameters(), lr=0.2, momentum=0.9)
def whole_step(model, x):
    torch.nn.functional.mse_loss(model(x), x).backward()

def alone(steps):
    torch.manual_seed(0)
    model = make()
    optimizer = sgd(model)
    for step in range(steps):
        optimizer.zero_grad()
        whole_step(model, batch(step))
        optimizer.step()
    return model.state_dict()

def train(stages, first, way):
    mesh = hvd.mesh(pipeline=stages)
    def own(step):
        return batch(step)[mesh.data_rank :: mesh.data_size]
    torch.manual_seed(first)  # Later weights are right only if they are restored.
    if stages == 1:
        model = make()
    else:
        split = [str(layer) for layer in range(0, 4, 4 // stages)][1:]
        model = hvd.pipeline(make, split=split, microbatches=4, example_inputs=own(0), mesh=mesh)
    options = {"compression": "topk:ratio=1.0"} if way == "compressed" else {"shard": way}
    optimizer = hvd.DistributedOptimizer(
        sgd(model), model.named_parameters(), process_set=mesh.data, **options
    )
    checkpoint = Checkpointer(f"{folder}/{way}", may_change=["model", "positional"])
    with checkpoint.track(model=model, optimizer=optimizer):
        assert (checkpoint.restore() or 0) == first
        for x in map(own, (first, first + 1)):
            optimizer.zero_grad()
            if stages == 1:
                whole_step(model, x)
            else:
                model.step(x, x, torch.nn.functional.mse_loss)
            optimizer.step()
        checkpoint.save(first + 2)
    weights, expected = model.state_dict(), alone(first + 2)
    torch.testing.assert_close(weights, {name: expected[name] for name in weights})
    layers = "".join(sorted({name[0] for name in weights}))
    print(f"{stages} x {mesh.data_size}, {way}: layers {layers}")

hvd.init()
for number, stages in enumerate(divisions):
    for way in (None, "optimizer", "gradients", "compressed"):
        train(stages, first + 2 * number, way)
"""


@pytest.mark.slow  # four ranks load torch and its pipelines
@pytest.mark.timeout(600)
def test_copies_of_stages_train_like_one_process_and_resume_in_other_divisions(
    launch: Launch, tmp_path: Path
) -> None:
    """Stages x copies: 2 x 2, then 4 x 1, then one process without a pipeline."""
    said = ""
    for ranks, first, divisions in ((4, 0, (2, 4)), (1, 4, (1,))):
        done = launch(COPIES, tmp_path, first, *divisions, ranks=ranks, options=("--no-prefix",))
        assert done.code == 0, done.err
        assert "replicas of the same shard differ" not in done.err
        said += done.out
    layers = {"2 x 2": ("01", "01", "23", "23"), "4 x 1": "0123", "1 x 1": ("0123",)}
    assert sorted(said.splitlines()) == sorted(
        f"{division}, {way}: layers {own}"
        for division, of_ranks in layers.items()
        for own in of_ranks
        for way in (None, "optimizer", "gradients", "compressed")
    )
