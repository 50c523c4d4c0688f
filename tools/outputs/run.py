"""Regenerate the outputs that the manual shows, and the pictures that belong to them.

    python tools/outputs/run.py doctor rehearse compare job    # run these, and fill the pages
    python tools/outputs/run.py                                # only fill the pages

A page asks for an output with the line ``<!-- output: NAME -->`` directly above a text block.
``captured/NAME.txt`` holds the whole output, in which only paths and the host's name are replaced.
`job` needs root, Slurm and Chromium, and takes about five minutes.
"""

import argparse
import json
import os
import re
import shutil
import socket
import subprocess
import sys
import tempfile
from pathlib import Path

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
#: Seconds for a command, or for a phase of the job.
TIMEOUT = 600

#: For each output, a pattern of the lines that the pages leave out.
OMITTED = {
    "compare": None,
    "compare-seeds": None,
    "doctor": (
        r" ok │ (hpc_dl|Python|cores|shared memory|JAX|numba|launcher|mpirun|2 ranks, horovod)"
        r".*(\n {4}│.*)*"  # A row may continue on further lines.
    ),
    "rehearse-findings": None,
    "requeue-log": r"step .* left$|.* straggler |hpc_dl: saved step ",
    "status": None,
    "top": None,
}
MARKER = re.compile(r"<!-- output: (\S+) -->")
BLOCK = re.compile(rf"^({MARKER.pattern}\n```text\n).*?^```$", re.DOTALL | re.MULTILINE)


def pages() -> list[Path]:
    """Return the Markdown files that can show an output."""
    return [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]


def trim(text: str, omitted: str | None) -> str:
    """Replace each run of lines that match ``omitted`` by one line of dots."""
    if omitted is None:
        return text
    return re.sub(rf"(?m)(?:^(?:{omitted}).*\n)+", "...\n", text)


def fill(page: str, outputs: dict[str, str]) -> str:
    """Return a page in which each marked block holds its output."""
    names = MARKER.findall(page)
    if unknown := sorted(set(names) - set(outputs)):
        raise ValueError(f"there is no output {unknown[0]!r}; choose from {', '.join(outputs)}")
    filled, count = BLOCK.subn(lambda block: f"{block[1]}{outputs[block[2]]}```", page)
    if count != len(names):
        raise ValueError("a text block must directly follow each <!-- output: NAME -->")
    return filled


def trimmed_outputs() -> dict[str, str]:
    """Return the captured outputs as the pages show them."""
    return {
        name: trim((HERE / "captured" / f"{name}.txt").read_text(), omitted)
        for name, omitted in OMITTED.items()
    }


def neutral(text: str, folder: Path) -> str:
    """Replace this machine's paths and name. ``folder`` is where the command ran."""
    text = text.replace(str(folder), "/scratch/me")
    text = text.replace(sys.prefix, "/home/me/venv")
    text = text.replace(str(ROOT), "/home/me/hpc_dl")
    return re.sub(rf"\b{re.escape(socket.gethostname())}\b", "login1", text)


def keep(name: str, text: str, folder: Path) -> None:
    """Store an output, without the spaces that pad its tables."""
    lines = [line.rstrip() for line in neutral(text, folder).strip("\n").splitlines()]
    (HERE / "captured" / f"{name}.txt").write_text("\n".join(lines) + "\n")


def run(folder: Path, *command: str) -> str:
    """Run a command that must succeed, and return its standard output."""
    return subprocess.check_output(
        command, cwd=folder, stdin=subprocess.DEVNULL, text=True, timeout=TIMEOUT
    )


def doctor(folder: Path) -> None:
    """Capture `doctor`."""
    keep("doctor", run(folder, "hpc-dl", "doctor"), folder)


def rehearse(folder: Path) -> None:
    """Capture `rehearse-findings`."""
    shutil.copy(HERE / "hurried.py", folder / "train.py")
    keep("rehearse-findings", run(folder, "hpc-dl", "rehearse", "train.py"), folder)


def compare(folder: Path) -> None:
    """Capture `compare`, `compare-seeds` and their figure, with the commands of the guide."""
    guide = (ROOT / "docs/after-training.md").read_text()
    (folder / "train.py").write_text(re.findall(r"(?s)```python\n(.*?)```", guide)[0])
    loop, ranking, seeds = re.findall(r"(?ms)^(for lr .*?done; done|hpc-dl compare [^\n]*)$", guide)
    run(folder, "bash", "-ec", loop)
    keep("compare", run(folder, *ranking.split()), folder)
    keep("compare-seeds", run(folder, *seeds.split()), folder)
    shutil.copy(folder / "curves.png", ROOT / "docs/pictures")


def job(folder: Path) -> None:
    """Capture `status`, `top`, `requeue-log` and the report of one job on the tests' cluster."""
    sys.path += [str(ROOT / "tests" / name) for name in ("", "support", "cluster")]
    from slurm_cluster import Cluster
    from waiting import wait_until

    shutil.copy(HERE / "train.py", folder)
    with tempfile.TemporaryDirectory(prefix="hpc-dl-slurm-") as daemons:
        os.chmod(daemons, 0o755)
        with Cluster(Path(daemons), rough=1) as cluster:
            os.environ["SLURM_CONF"] = cluster.environment["SLURM_CONF"]
            job_id = run(folder, "sbatch", "--parsable", str(HERE / "train.sbatch")).strip()
            log = folder / f"slurm-{job_id}.out"
            log.touch()

            def wait_for(pattern: str) -> None:
                if not wait_until(lambda: bool(re.search(pattern, log.read_text())), TIMEOUT):
                    sys.exit(f"{log.read_text()}\nThe job's log above lacks {pattern!r}.")

            # A shorter limit makes Slurm send its warning now, instead of in four hours.
            wait_for(r"step [2-8]\d\d/")
            run(folder, "scontrol", "update", f"JobId={job_id}", "TimeLimit=5")
            wait_for("requeued")
            run(folder, "scontrol", "update", f"JobId={job_id}", "TimeLimit=04:00:00")

            wait_for(r"(?s)resuming after step.*rank 3 ")
            wait_for(r"step [6-8]\d\d/")
            keep("top", run(folder, "hpc-dl", "top", job_id, "--once"), folder)
            keep("status", run(folder, "hpc-dl", "status", job_id), folder)

            wait_until(cluster.is_idle, TIMEOUT)
            (status,) = json.loads(run(folder, "hpc-dl", "status", job_id, "--json"))
            if status["state"] != "finished":
                sys.exit(f"{log.read_text()}\nThe job has not finished: {status['state']}")
            keep("requeue-log", log.read_text(), folder)
            run(folder, "hpc-dl", "report", job_id, "--output", "report.html")
    photograph(folder / "report.html", ROOT / "docs/pictures/report.png")


def photograph(report: Path, picture: Path) -> None:
    """Take a screenshot of the top of a report."""
    from browser import chromium

    report.write_text(neutral(report.read_text(), report.parent))
    with chromium(report.with_name("profile")) as page:
        size = {"width": 900, "height": 905, "deviceScaleFactor": 1.5, "mobile": False}
        page.call("Emulation.setDeviceMetricsOverride", **size)
        page.call("Emulation.setScrollbarsHidden", hidden=True)
        page.open(report.as_uri())
        page.photograph(picture)


def main() -> None:
    captures = {capture.__name__: capture for capture in (doctor, rehearse, compare, job)}
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("names", nargs="*", metavar="|".join(captures))
    names = parser.parse_args().names
    if not set(names) <= set(captures):
        parser.error(f"choose from {', '.join(captures)}; `job` gives status, top and requeue-log")

    os.environ |= {
        "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
        "COLUMNS": "90",
        "OMP_NUM_THREADS": "1",
        "OMPI_ALLOW_RUN_AS_ROOT": "1",
        "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1",
        "OMPI_MCA_mpi_yield_when_idle": "1",  # The nodes share this machine's cores.
        "SLURM_MPI_TYPE": "pmix",
    }
    for name in names:
        with tempfile.TemporaryDirectory() as folder:
            captures[name](Path(folder).resolve())

    outputs = trimmed_outputs()
    for page in pages():
        try:
            page.write_text(fill(page.read_text(), outputs))
        except ValueError as error:
            sys.exit(f"{page.relative_to(ROOT)}: {error}")


if __name__ == "__main__":
    main()
