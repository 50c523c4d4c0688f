"""The job of ``hangs.py``: 0.1 s steps, with one hang or with long pauses that are healthy.

Comments of the form ``# at: KIND`` mark the line that a diagnosis of that kind must name.
"""

import ctypes
import gc
import json
import os
import pickle
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path

import torch
import torch.distributed as dist

API, KIND = sys.argv[1:3]
ODD_RANK, FAULT_STEP, SECONDS = map(int, sys.argv[3:6])
RANK = int(os.environ["RANK"])


def is_due(kind: str, step: int) -> bool:
    if (kind, step, RANK) != (KIND, FAULT_STEP, ODD_RANK):
        return False
    Path("fault").write_text(str(time.time()))
    return True


class Samples(torch.utils.data.Dataset):
    def __len__(self) -> int:
        return FAULT_STEP + (60 if KIND == "link" else 5)

    def __getitem__(self, index: int) -> torch.Tensor:
        if is_due("loader", index):
            threading.Event().wait()  # at: loader
        return torch.randn(4, 8)


def hang(step: int) -> None:
    if is_due("sleep", step):
        time.sleep(1000)  # at: sleep
    if is_due("gil", step):
        ctypes.PyDLL(None).sleep(1000)  # at: gil
    if is_due("sigstop", step):
        os.kill(os.getpid(), signal.SIGSTOP)  # at: sigstop
    if is_due("read", step):
        os.read(os.pipe()[0], 1)  # at: read
    if is_due("link", step):
        while not Path("cut").exists():  # The benchmark cuts the link.
            time.sleep(0.01)


def pause(model: torch.nn.Module) -> None:
    """Spend SECONDS on work that no other rank takes part in."""
    end = time.monotonic() + SECONDS
    if KIND == "loader validation":
        for batch in torch.utils.data.DataLoader(torch.randn(2 * SECONDS, 8)):
            model(batch)
            threading.Event().wait(0.5)
    elif KIND == "plain validation":
        while time.monotonic() < end:
            model(torch.randn(4, 8))
            time.sleep(0.2)
    elif KIND == "computation":
        while time.monotonic() < end:
            torch.randn(500, 500).square().sum()
            threading.Event().wait(0.05)
    elif KIND == "save":
        with open(f"weights.{RANK}", "wb") as file:
            while time.monotonic() < end:
                torch.save(torch.zeros(20_000), file)
                threading.Event().wait(0.5)
    elif KIND == "compiler":
        code = f"import time\nwhile time.monotonic() < {end}: sum(range(500_000)); time.sleep(0.1)"
        subprocess.run([sys.executable, "-S", "-c", code], check=True)


def dump_flight_recorder() -> None:
    """Write what torchfrtrace reads. torch does that only after a timeout of NCCL."""
    while not Path("fault").exists():
        time.sleep(0.5)
    time.sleep(3)
    Path("traces").mkdir(exist_ok=True)
    # Stack traces would make this thread import Inductor, which is work and delays the diagnosis.
    trace = pickle.loads(torch._C._distributed_c10d._dump_fr_trace(True, False, False))
    # Gloo does not record the members of its groups, without which torchfrtrace fails.
    ranks = str(list(range(dist.get_world_size())))
    trace["pg_config"] = {"0": {"name": "0", "desc": "default_pg", "ranks": ranks}}
    Path("traces", f"rank_{RANK}").write_bytes(pickle.dumps(trace))


def monitor_seconds() -> list[float]:
    """Return the CPU time of this rank's probe, and that of the node's monitor."""
    from hpc_dl.health.probe import Probe

    gc.unfreeze()
    (probe,) = (one for one in gc.get_objects() if type(one) is Probe)
    threads = (
        [Path(f"/proc/self/task/{probe.thread}")],
        Path(f"/proc/{probe.monitor}/task").iterdir(),
    )
    return [sum(int((t / "schedstat").read_text().split()[0]) for t in ts) / 1e9 for ts in threads]


def main() -> None:
    torch.manual_seed(FAULT_STEP)
    model = trained = torch.nn.Linear(8, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    if API == "hpc_dl":
        import hpc_dl.torch as hvd

        hvd.init()
        optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters())
        all_reduce, broadcast, barrier = hvd.allreduce, hvd.broadcast, hvd.barrier
    else:
        dist.init_process_group("gloo")
        trained = torch.nn.parallel.DistributedDataParallel(model)
        all_reduce, broadcast, barrier = dist.all_reduce, dist.broadcast, dist.barrier
    if API == "ddp" and not SECONDS:
        threading.Thread(target=dump_flight_recorder, daemon=True).start()
    if API == "nvrx":
        from nvidia_resiliency_ext.fault_tolerance import RankMonitorClient

        client = RankMonitorClient()
        client.init_workload_monitoring()
    loader = torch.utils.data.DataLoader(Samples(), batch_size=None, num_workers=1)
    for step, batch in enumerate(loader):
        if API == "nvrx":
            client.send_heartbeat()
        hang(step)
        time.sleep(0.1)
        optimizer.zero_grad()
        loss = trained(batch).square().mean()
        loss.backward()
        optimizer.step()
        if is_due("mismatched", step):
            broadcast(loss.detach(), 0)  # at: mismatched
        elif not is_due("skipped", step):
            all_reduce(loss.detach())
        if SECONDS and step == FAULT_STEP and ODD_RANK in (RANK, -1):
            with torch.no_grad():
                pause(model)
        barrier()  # at: skipped
        if KIND == "overhead" and step == 30:
            began, before = time.monotonic(), monitor_seconds()
    if KIND == "overhead" and RANK == 0:
        used = zip(monitor_seconds(), before, strict=True)
        shares = [(after - first) / (time.monotonic() - began) for after, first in used]
        Path("overhead").write_text(json.dumps(shares))
    if API != "hpc_dl":
        dist.destroy_process_group()


if __name__ == "__main__":
    main()
