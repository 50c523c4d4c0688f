"""Elastic jobs, and jobs with parameter servers, whose models are on an accelerator."""

import re

import pytest
import simulator
from launches import TIMEOUT, Launch

pytestmark = [pytest.mark.system, pytest.mark.needs("mpirun"), pytest.mark.accelerator]

#: Trains the same model on the accelerator and on the CPU.
TRAINING = """
import signal
import torch
import simulator
import hpc_dl.torch as hvd
from hpc_dl.world import current
from torch_training import furthest, model
hvd.init()
comm, device = current().comm, hvd.device()
assert device.type != "cpu"

class Training:
    def __init__(self, device, **options):
        self.net = model(torch.float32, device=device)
        hvd.broadcast_parameters(self.net.state_dict())
        sgd = torch.optim.SGD(self.net.parameters(), 0.01, momentum=0.9)
        self.optimizer = hvd.DistributedOptimizer(sgd, self.net.named_parameters(), **options)
        # The gradients do not depend on the weights, so rounding cannot change what is compressed.
        generator = torch.Generator().manual_seed(RANK)
        self.gradients = iter([
            [torch.randn(p.shape, generator=generator).to(device) for p in self.net.parameters()]
            for _ in range(12)
        ])

    def step(self):
        self.optimizer.zero_grad()
        pairs = zip(self.net.parameters(), next(self.gradients))
        sum((p * gradient).sum() for p, gradient in pairs).backward()
        self.optimizer.step()
"""


@pytest.fixture
def launch_on_device(
    launch: Launch, on_accelerator: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> Launch:
    for name, value in {**on_accelerator, simulator.DEVICES: "4"}.items():
        monkeypatch.setenv(name, value)

    def launch_on_device(text: str, *options: object, ranks: int = 2):
        paths = f"sys.path.append({simulator.__path__[0]!r} + '/..')\n"
        done = launch(paths + text, options=("--timeout", TIMEOUT / 2, *options), ranks=ranks)
        assert done.code == 0, done.err
        return done

    return launch_on_device


def finished(out: str) -> list[int]:
    """Return the ranks that have reached the end of the script."""
    return sorted(map(int, re.findall(r"\[(\d+)\] done", out)))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "comm", "moment"),
    [
        ({"compression": "int8", "groups": 3}, "auto", "backward"),
        ({"compression": "topk", "groups": 3}, "auto", "vote"),
        ({"compression": "powersgd", "groups": 3}, "auto", "vote"),
        ({"strategy": "diloco:every=2"}, "auto", "vote"),
        ({"compression": "int8", "groups": 3}, "tcp", "vote"),
    ],
    ids=str,
)
def test_a_step_is_repeated_without_a_lost_rank(
    launch_on_device: Launch,
    monkeypatch: pytest.MonkeyPatch,
    options: dict[str, object],
    comm: str,
    moment: str,
) -> None:
    """The rank is lost when the others have overwritten some or all buckets and residuals."""
    script = f"""
if RANK > 2: raise ValueError("not needed")
{TRAINING}
from hpc_dl.sync import reducer
reducer.OVERLAP_BYTES = 1
on_device, on_host = Training(device, **{options}), Training("cpu", **{options})
die, agree = lambda _: os.kill(os.getpid(), signal.SIGKILL), current().group.agree
for step in range(10):
    if (RANK, step) == (1, 5) and {moment == "backward"}:
        on_device.net[0].weight.register_hook(die)
    elif (RANK, step) == (1, 5):
        current().group.agree = lambda call: (die if call.what == "confirm" else agree)(call)
    with simulator.counted() as c:
        on_device.step()
    if step in (3, 7) and comm.name == "torch":
        assert c.syncs == 1 and c.to_host < 100, c
    on_host.step()
assert hvd.size() == 2
assert furthest(on_device.net, on_host.net) < 1e-5
print("done", flush=True)
"""
    monkeypatch.setenv("HPC_DL_COMM", comm)
    done = launch_on_device(script, "--elastic", "1:3", ranks=3)
    assert finished(done.out) == [0, 2]
    assert ("through the host" in done.err) == (comm == "tcp")


@pytest.mark.promise("Under `hvd.elastic.run`, all ranks roll back to the same commit.")
def test_a_lost_rank_is_replaced_under_elastic_run(launch_on_device: Launch) -> None:
    """A step and its commit wait for the device once, however many buckets there are."""
    script = """
from hpc_dl.sync import reducer
from hpc_dl.torch.sync import buckets
buckets.DEVICE_BUCKET_BYTES, reducer.OVERLAP_BYTES = 500, 1
import torch, simulator, signal
import hpc_dl.torch as hvd
from hpc_dl.world import current
from torch_training import batch, equal_on_all_ranks, loss_of, model
hvd.init()
device = hvd.device()
net = model(seed=RANK, device=device)
optimizer = hvd.DistributedOptimizer(torch.optim.Adam(net.parameters(), 1e-4))
data = batch(RANK, 4, torch.float64, device)

@hvd.elastic.run
def train(state):
    steps_together = 0
    while steps_together < 4:
        if (RANK, state.step) == (1, 2):
            os.kill(os.getpid(), signal.SIGKILL)
        state.begun += 1  # Only a rollback undoes this for the step that fails.
        with simulator.counted() as c:
            optimizer.zero_grad()
            loss_of(net, *data).backward()
            optimizer.step()
            state.step += 1
            state.commit()
        steps_together += max(current().comm.members) > 1
        time.sleep(0.05)
    return c

state = hvd.elastic.TorchState(net, optimizer, step=0, begun=0)
c = train(state)
assert hvd.allgather_object(state.begun) == [state.step] * 2
assert c.syncs == 1 and c.to_host < 100 and c.collectives["allreduce"] > 1, c
assert equal_on_all_ranks(net)
with torch.inference_mode():
    x = torch.full((2,), float(hvd.rank()), device=device)
    assert hvd.allreduce(x).tolist() == [0.5, 0.5]
    assert hvd.synchronize(hvd.allgather_async(x)).tolist() == [0, 0, 1, 1]
    comm, out = current().comm, x.new_empty(4)
    comm.allgather_into(out, x)
    comm.reduce_scatter_into(x, out + 1)
    assert x.tolist() == [2 + 2 * hvd.rank()] * 2
    comm.alltoall_into(out[:2], x)
    assert out[:2].tolist() == [2, 4]
if simulator.is_installed():  # No thread has opened a context on another device.
    assert set(simulator.contexts()) == {device.index}
print("done", flush=True)
"""
    done = launch_on_device(script, "--elastic", "1:2")
    assert finished(done.out) == [0, 2]


@pytest.mark.slow
def test_parameter_servers_accept_a_model_on_the_device(launch_on_device: Launch) -> None:
    script = f"""{TRAINING}
served, plain = Training(device, strategy="parameter_server"), Training(device)
for step in range(3):
    served.step()
served.optimizer.finish()
for step in range(3):
    plain.step()
assert furthest(served.net, plain.net) < 1e-5
assert hvd.allgather(torch.full((1,), RANK, device=device)).tolist() == [0, 1]
print("done", flush=True)
"""
    done = launch_on_device(script, "--servers", 1)
    assert finished(done.out) == [0, 1]
    assert done.err.count("are copied through the host: the communicator 'tcp'") == 1
    assert done.err.count("strategy 'parameter_server' copies the model through the host") == 1
