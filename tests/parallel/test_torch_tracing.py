"""Where the time of real ranks goes: the slow one is named, and a time line has all of them."""

import json
import time
from pathlib import Path

import pytest
import torch

import hpc_dl.torch as hvd
from hpc_dl.errors import OptionError
from hpc_dl.observe import step_times as record
from hpc_dl.observe.write_queue import write_queue
from hpc_dl.sync.step_monitor import FIRST_STEPS, SECONDS, StepMonitor
from hpc_dl.tracing import clock
from hpc_dl.world import current

pytestmark = [
    pytest.mark.ranks(2),
    pytest.mark.ranks(1, 3, suite="slow"),
    pytest.mark.ranks(1, 2, 3, comm="horovod", suite="slow"),
]

TICK = 0.01


@pytest.fixture(autouse=True)
def _world(monkeypatch):
    """Let the ranks compare their times after nearly each step."""
    hvd.init()
    monkeypatch.setenv(SECONDS, str(3 * TICK))
    current().group.cache.pop(StepMonitor, None)
    yield
    current().group.cache.pop(StepMonitor, None)


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    return Path(hvd.broadcast_object(str(tmp_path)))


def train(steps: int, data: float = 0.0, compute: float = 0.0) -> None:
    """Train a small model; loading and computing take so many seconds more."""

    class Slowly(torch.utils.data.Dataset):
        def __len__(self):
            return steps

        def __getitem__(self, index):
            time.sleep(data)
            return torch.ones(4)

    torch.manual_seed(0)
    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters())
    for batch in torch.utils.data.DataLoader(Slowly()):
        loss = model(batch).sum()
        time.sleep(compute)
        loss.backward()
        optimizer.step()


def observe(part: str, delay: float, folder: Path) -> dict[str, object]:
    """Train while a part of the last rank's steps takes longer; return the same on all ranks."""
    last = hvd.size() - 1
    current().group.cache.pop(StepMonitor, None)
    before = clock.times()
    train(20, **{part: delay if hvd.rank() == last else 0.0})
    *others, slow = hvd.allgather_object(clock.times().since(before).per_step())
    write_queue.flush()
    lines = hvd.broadcast_object(record.read(folder))
    waits = [t.waiting for t in others]
    return {
        "it takes long": getattr(slow, part) > 0.75 * delay,
        "it hardly waits": slow.waiting < delay / 2,
        "the others wait": all(seconds > delay / 2 for seconds in waits),
        "ranks": len(lines[0].ranks),
        "named": {(line.slow.rank, line.slow.cause) for line in lines if line.slow is not None},
    }


@pytest.mark.parametrize(("part", "cause"), [("data", "data"), ("compute", "processor")])
def test_the_rank_that_all_wait_for_is_named(part, cause, folder, monkeypatch):
    """Ranks also wait for a core, so the delay grows until it stands out from that."""
    last = hvd.size() - 1
    expected = {
        **dict.fromkeys(("it takes long", "it hardly waits", "the others wait"), True),
        "ranks": hvd.size(),
        "named": {(last, cause)} if last else set(),
    }
    for delay in (4 * TICK, 16 * TICK, 64 * TICK):
        (run := folder / str(delay)).mkdir(exist_ok=True)
        monkeypatch.setattr(record, "run_folder", record.StepTimesDirectory(run, hvd.size()))
        if (found := observe(part, delay, run)) == expected:
            break
    assert found == expected


class Unchanged(hvd.Compressor):
    """With an own compressor a rank may join before its first step."""

    @staticmethod
    def compress(tensor):
        return tensor, None

    @staticmethod
    def decompress(tensor, ctx):
        return tensor


def test_ranks_that_join_early_are_compared_later(folder, monkeypatch):
    monkeypatch.setattr(record, "run_folder", record.StepTimesDirectory(folder, hvd.size()))
    weight = torch.nn.Parameter(torch.ones(4))
    optimizer = hvd.DistributedOptimizer(
        torch.optim.SGD([weight], 0.1), compression=Unchanged, guard=False
    )

    def take_steps(number):
        for _ in range(number):
            optimizer.zero_grad()
            weight.sum().backward()
            optimizer.step()

    take_steps(3 * hvd.rank())
    hvd.join()
    take_steps(8)
    if hvd.rank() == 0:
        write_queue.flush()
        assert len(record.read(folder)[0].ranks) == hvd.size()


def test_steps_of_a_group_of_some_ranks_do_not_count_for_all(folder, monkeypatch):
    monkeypatch.setattr(record, "run_folder", record.StepTimesDirectory(folder, hvd.size()))
    if hvd.size() == 1:
        pytest.skip("one rank has no other group")
    part = hvd.add_process_set([0])
    sets = [hvd.global_process_set, *([part] if part.included() else [])]
    weights = [torch.nn.Parameter(torch.ones(4)) for _ in sets]
    optimizers = [
        hvd.DistributedOptimizer(torch.optim.SGD([weight], 0.1), process_set=process_set)
        for weight, process_set in zip(weights, sets, strict=True)
    ]
    ends = []  # of the steps that all ranks take, by the clock of this one
    for _ in range(FIRST_STEPS + 1):
        for weight, optimizer in zip(weights, optimizers, strict=True):
            optimizer.zero_grad()
            weight.sum().backward()
            optimizer.step()
            if optimizer is optimizers[0]:
                ends.append(clock.times().total)
    steps = FIRST_STEPS - 1  # The first one has no begin.
    seconds = hvd.allgather_object((ends[steps] - ends[0]) / steps)
    if hvd.rank() == 0:
        write_queue.flush()
        line = record.read(folder)[0]
        assert line.steps == steps
        assert [t.total for t in line.ranks] == pytest.approx(seconds, rel=0.01)  # three digits
    hvd.remove_process_set(part)


def test_a_time_line_has_all_ranks_with_one_clock(folder):
    path = folder / "ranks.json"
    hvd.start_timeline(path, mark_cycles=True)
    with pytest.raises(OptionError, match="stop_timeline"):
        hvd.start_timeline(path)
    assert not path.exists()  # A job that fails leaves none.
    train(4, compute=TICK)
    hvd.stop_timeline()
    hvd.stop_timeline()
    if hvd.rank() == 0:
        events = json.loads(path.read_text())
        steps = {
            rank: [e for e in events if e["name"].startswith("step") and e["pid"] == rank]
            for rank in range(hvd.size())
        }
        assert {len(each) for each in steps.values()} == {len(steps[0])}
        assert len(steps[0]) >= 3
        # No rank ends a step before the others have begun to reduce its gradients.
        for together in zip(*steps.values(), strict=True):
            assert min(e["ts"] + e["dur"] for e in together) > max(e["ts"] for e in together)
        assert any(e["name"] == "CYCLE_START" and e["ph"] == "i" for e in events)
    with pytest.raises(OptionError, match="missing"):
        hvd.start_timeline(folder / "missing" / "ranks.json")
