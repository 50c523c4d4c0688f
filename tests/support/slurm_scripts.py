"""Job scripts for the templates and site profiles, and their copies in `tests/golden/slurm`.

python tests/support/slurm_scripts.py    writes them anew; `git diff` shows what has changed
"""

from pathlib import Path

from hpc_dl.launch.slurm.render import JobSpec, render, templates
from hpc_dl.launch.slurm.settings import merge
from hpc_dl.launch.slurm.site import load, sites
from hpc_dl.launch.slurm.submission import SUPERVISOR

GOLDEN = Path(__file__).parents[1] / "golden" / "slurm"
#: What a template cannot do without.
NEEDED = {"array": {"array": "0-1%1"}, "container": {"image": "/images/train.sif"}}
TASKS = (("--lr=0.01",), ("--lr=0.1", "--compression=topk:ratio=0.01"))


def names() -> list[tuple[str, str]]:
    """Return each template with each site that the package brings."""
    return [(template, site) for template in templates() for site in sorted(sites())]


def golden_names() -> list[tuple[str, str]]:
    """Return the pairs with a golden file: every site for one template, and the reverse."""
    return [
        (template, site)
        for template, site in names()
        if template == "train" or site == "generic-gpu"
    ]


def script(template: str, site: str, folder: Path = Path("/home/me/my project")) -> str:
    """Return the script of a template for a site."""
    run = folder / "runs" / "digits"
    work = JobSpec(
        name="digits",
        title="jobs/digits.py --epochs 20",
        command=("jobs/digits.py", "--epochs", "20"),
        folder=folder,
        run=run,
        log=run / "job.log",
        python=folder / ".venv" / "bin",
        tasks=TASKS if template == "array" else (),
        supervisor=run / SUPERVISOR,
    )
    asked = {"nodes": 2, **NEEDED.get(template, {})}
    profile = load(site).for_job(asked, in_container=template == "container")
    return render(template, merge(profile, asked), work, asked)


def kept(template: str, site: str) -> Path:
    """Return the golden file of a script."""
    return GOLDEN / f"{template}-{site}.sbatch"


if __name__ == "__main__":
    GOLDEN.mkdir(exist_ok=True)
    for old in GOLDEN.glob("*.sbatch"):
        old.unlink()
    for pair in golden_names():
        kept(*pair).write_text(script(*pair))
