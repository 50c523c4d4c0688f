"""Time the preflight's diagnosis of each fault, and count its false alarms. Needs root.

The hosts are network namespaces with shaped links. The CPU affinity and /dev/shm are real; the GPU
tools, the drivers' files in sysfs and NCCL's log are simulated.
"""

import json
import os
import random
import re
import shlex
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

import click

from hpc_dl.launch.driver.mpirun import find_mpirun

sys.path.append(str(Path(__file__).parents[2] / "tests" / "support"))
from network_hosts import BURST, Hosts

#: The hosts' links, and the bus bandwidth that the "site profile" expects of them in GB/s.
RATE, EXPECTED = "400mbit", 0.04

#: Runs on each rank. It writes NCCL's log when NCCL would: after the variables have been set.
RANK = """\
import os, sys
from hpc_dl.cli import preflight
if "ddp.py" in sys.argv:
    import torch.distributed
if "hvd.py" in sys.argv:
    import horovod.torch
print("imported", flush=True)
preflight.command(sys.argv[1:] + ["--import=nccl_log"] * ("NETWORK" in os.environ))
"""
NCCL_LOG = """\
import os
with open(os.environ["NCCL_DEBUG_FILE"], "w") as file:
    print("h:1:2 [0] NCCL INFO Using network", os.environ["NETWORK"], file=file)
"""


def files(contents: dict[str, str]) -> str:
    """Return commands that replace the host's /sys/class, in its own mount namespace."""
    commands = ["mount -t tmpfs tmpfs /sys/class"]
    for name, text in contents.items():
        path = Path("/sys/class", name)
        commands.append(f"mkdir -p {path.parent} && echo {shlex.quote(text)} >{path}")
    return "; ".join(commands)


def amd(flag: str) -> str:
    node = "kfd/kfd/topology/nodes/1"
    pages = {"drm/renderD128/device/ras/gpu_vram_bad_pages": f"0x01 : 0x1000 : {flag}"}
    return files({f"{node}/gpu_id": "1917", f"{node}/properties": "drm_render_minor 128"} | pages)


def tool(name: str, body: str) -> str:
    """Return commands that give the host a GPU tool."""
    return f'echo {shlex.quote(f"#!/bin/sh{os.linesep}{body}")} >"$own/{name}"; chmod +x "$own"/*'


def intel(status: str) -> str:
    memory = {"status": status, "description": "Device should be replaced."}
    return tool("xpu-smi", f"echo '{json.dumps({'device_list': [{'memory': memory}]})}'")


def shaped(rate: str) -> str:
    return f"tc qdisc replace dev eth0 root tbf rate {rate} burst {BURST} latency 50ms"


PORT = "infiniband/mlx5_0/ports/1"
INFINIBAND = files({f"{PORT}/state": "4: ACTIVE", f"{PORT}/link_layer": "InfiniBand"})
ON_IB = f"{INFINIBAND}; export NETWORK=IB"
NVIDIA = tool("nvidia-smi", "echo 'GPU-1, NVIDIA H200, 0'")
GPU = "--gpus=1 --comm=mpi"


class Case(NamedTuple):
    """One start of the preflight."""

    name: str
    expected: str = ""
    """A pattern for the fault and its remedy, in which HOST stands for the faulty host."""
    code: int = 0
    everywhere: str = ""
    """Shell commands for each rank, and for those of the faulty host."""
    faulty: str = ""
    options: str = ""
    hosts: int = 3
    per_host: int = 1


FAULTS = [
    Case("one slow link", "HOST is unhealthy: its all-reduce.*check its network link", 69,
         faulty=shaped("40mbit"), hosts=4),
    Case("one slow link, gloo", "HOST is unhealthy: its all-reduce.*check its network link", 69,
         faulty=shaped("40mbit"), options="--script ddp.py"),
    Case("all links slow", "all 2 nodes: the all-reduce reaches.*--set interface", 1,
         everywhere=shaped("20mbit"), hosts=2),
    Case("sockets on all nodes", "all 3 nodes.*TCP sockets.*Slingshot.*aws-ofi-nccl", 1,
         everywhere=files({"cxi/cxi0/dev": ""}) + "; export NETWORK=Socket"),
    Case("sockets on one node", "HOST is unhealthy: NCCL uses TCP sockets.*libibverbs", 69,
         everywhere=ON_IB, faulty="NETWORK=Socket"),
    Case("ranks on one core", "HOST: local ranks 0-1 are bound to the same cores.*--cpu-bind", 1,
         faulty="taskset -pc 0 $$ >/dev/null", hosts=2, per_host=2),
    Case("too many threads", "HOST: too many threads.*set OMP_NUM_THREADS=", 0,
         faulty="export OMP_NUM_THREADS=$((2 * $(nproc --all)))", hosts=2),
    Case("small /dev/shm", "HOST: only 6. MB free in /dev/shm.*--shm-size", 0,
         faulty="mount -t tmpfs -o size=64m tmpfs /dev/shm", hosts=2),
    Case("NVIDIA ECC errors", "HOST is unhealthy: NVIDIA H200 GPU-1 reports.*replace", 69,
         NVIDIA, tool("nvidia-smi", "echo 'GPU-1, NVIDIA H200, [GPU requires reset]'"), GPU),
    Case("missing GPU", "HOST is unhealthy: found 0 GPUs.*ask", 69,
         NVIDIA, tool("nvidia-smi", "echo No devices were found; exit 6"), GPU),
    Case("hung GPU driver", "HOST: the GPU driver has not answered.*replace", 69,
         NVIDIA, tool("nvidia-smi", "exec sleep 600"), "--gpus=1 --comm=torch", hosts=2),
    Case("AMD ECC errors", "HOST is unhealthy: AMD GPU 1917 has a bad mem.*replace", 69,
         amd("R"), amd("F"), GPU),
    Case("Intel memory errors", "HOST is unhealthy: Intel GPU 0 has memory errors.*replace", 69,
         intel("OK"), intel("Critical"), GPU),
]  # fmt: skip
HEALTHY = [
    *[Case("MPI", hosts=hosts) for hosts in (2, 3, 3, 4, 4, 4)],
    *[Case("two ranks per host", hosts=2, per_host=2)] * 3,
    *[Case("bound to own cores", "", 0, "taskset -pc $OMPI_COMM_WORLD_LOCAL_RANK $$ >/dev/null",
           hosts=2, per_host=2)] * 2,
    *[Case("NCCL on InfiniBand", everywhere=ON_IB)] * 2,
    Case("NCCL on sockets, no fabric", everywhere="export NETWORK=Socket"),
    *[Case("gloo", options="--script ddp.py", hosts=hosts) for hosts in (2, 3)],
    Case("Horovod", options="--script hvd.py"),
    *[Case("GPUs", "", 0, gpus, "", f"{GPU} --script tf.py")  # which spares the import of torch
      for gpus in (NVIDIA, amd("R"), intel("OK"))],
]  # fmt: skip


def start(case: Case, host: str) -> tuple[int, list[tuple[float, str]]]:
    """Run the preflight; return its exit code, and its lines with the seconds since the imports."""
    ranks = case.hosts * case.per_host
    with Hosts(case.hosts, RATE) as hosts, tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        for file, text in {
            "rank.py": RANK,
            "nccl_log.py": NCCL_LOG,
            "ddp.py": "import torch; torch.distributed.init_process_group()",
            "hvd.py": "import horovod.torch",
            "tf.py": "import hpc_dl.tensorflow",
            # The guard keeps the mounts and the shaping away from the real machine.
            "rank.sh": f"""case $(hostname) in h[1-9]) ;; *) exit 3 ;; esac
own=$(mktemp -d -p {folder}); PATH=$own:$PATH
export OMP_NUM_THREADS=1 OMPI_MCA_mpi_yield_when_idle=1 GLOO_SOCKET_IFNAME=eth0
export MASTER_ADDR={hosts.address(0)} MASTER_PORT=29500
{case.everywhere}
if [ "$(hostname)" = {host} ]; then
{case.faulty or ":"}
fi
exec {sys.executable} rank.py --ranks={ranks} --bandwidth={EXPECTED} {case.options}
""",
        }.items():
            (folder / file).write_text(text)
        mpirun = [find_mpirun().path, "--allow-run-as-root", "--bind-to", "none", "-n", str(ranks)]
        command = ["timeout", "240", *mpirun, *hosts.mpirun_options(case.per_host), "sh", "rank.sh"]
        lines, imported = [], time.monotonic()
        with subprocess.Popen(
            command, cwd=folder, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        ) as process:
            for line in process.stdout:
                if "imported" in line:
                    imported = time.monotonic()
                else:
                    lines.append((time.monotonic() - imported, line.rstrip()))
        return process.returncode, lines


@click.command()
@click.option("--seed", default=1, help="Selects the faulty hosts.")
@click.option("--only", default="", help="Run the cases whose name matches this pattern.")
def main(seed: int, only: str) -> None:
    """Print the seconds to each diagnosis, and the false alarms of healthy starts."""
    choices, missed, alarms = random.Random(seed), 0, []
    for case in FAULTS + HEALTHY:
        host = f"h{choices.randint(1, case.hosts)}"
        if not re.search(only, case.name):
            continue
        code, lines = start(case, host)
        pattern = case.expected.replace("HOST", host) or "preflight: all-reduce over"
        seconds, line = next((one for one in lines if re.search(pattern, one[1])), (0.0, ""))
        is_right = bool(line) and code == case.code
        if case.expected:
            missed += not is_right
        else:
            is_right &= not any(re.search("preflight (warning|error)", text) for _, text in lines)
            alarms.append(not is_right)
        print(f"{case.name:28} {seconds:5.1f} s  exit {code:<3} {line}", flush=True)
        if not is_right:
            print("WRONG:", *(text for _, text in lines), sep="\n    ")
    print(f"{missed} faults missed; {sum(alarms)} false alarms in {len(alarms)} healthy starts")
    print(f"load average {os.getloadavg()[0]:.1f} on {os.cpu_count()} cores")
    sys.exit(bool(missed or any(alarms)))


if __name__ == "__main__":
    main()
