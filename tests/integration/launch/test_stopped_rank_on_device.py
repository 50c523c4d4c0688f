"""A rank that hangs keeps its connections open, so only an abort ends the others' collectives."""

import pytest
from test_elastic_devices import TRAINING, finished, launch_on_device  # noqa: F401

pytestmark = [pytest.mark.system, pytest.mark.needs("mpirun")]


@pytest.mark.slow
def test_training_continues_without_a_stopped_rank(launch_on_device) -> None:  # noqa: F811
    script = f"""
if RANK > 1: raise ValueError("not needed")
{TRAINING}
on_device, on_host = Training(device), Training("cpu")
for step in range(6):
    if (RANK, step) == (1, 3):
        on_device.net[0].weight.register_hook(lambda _: os.kill(os.getpid(), signal.SIGSTOP))
    on_device.step()
    on_host.step()
assert hvd.size() == 1
assert furthest(on_device.net, on_host.net) < 1e-5
print("done", flush=True)
"""
    done = launch_on_device(script, "--elastic", "1:2")
    assert finished(done.out) == [0]
    assert "rank 1 is lost" in done.err
