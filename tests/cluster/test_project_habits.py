"""With nothing edited, a submitted job does exactly what it does under plain sbatch."""

import json
import re
import shutil
import sys
from concurrent.futures import ThreadPoolExecutor

import project_habits
import pytest
from project_habits import FILES, HABITS

pytestmark = [pytest.mark.system, pytest.mark.needs("slurm", "git")]

COMMIT = (
    "git init -q && git config user.name test && git config user.email test@example.org "
    "&& git add -A && git commit -qm first && git tag v1"
)


def run_jobs(cluster, folder, jobs, submits):
    """Run the habits in a new project; return the exit codes, and each one's output and files."""
    project, sync = folder / "project", folder / "sync"
    sync.mkdir(parents=True)
    for habit in HABITS:
        for name, text in FILES.items():
            (project / habit / name).parent.mkdir(parents=True, exist_ok=True)
            (project / habit / name).write_text(text)
    shutil.copy(project_habits.__file__, project / "train.py")
    cluster.run(["sh", "-c", COMMIT], check=True, folder=project)

    def start(job):
        words = ["train.py", job, str(sync), jobs]
        if submits:
            options = ["--run-dir", folder / job, "--set", "preflight=false", "--wait"]
            return cluster.hpc_dl(project, "submit", *options, *words).returncode
        (folder / job).mkdir()
        wrapped = " ".join(["srun", sys.executable, *words])
        command = ["sbatch", "--wait", f"--output={folder / job}/job.log", "--wrap", wrapped]
        return cluster.run(command, folder=project).returncode

    with ThreadPoolExecutor() as pool:
        codes = list(pool.map(start, jobs))
    results = {habit: {} for habit in HABITS}
    for job in jobs:
        log = (folder / job / "job.log").read_text()
        assert log.count("habit: ") == len(HABITS), log
        for habit, said in map(json.loads, re.findall("habit: (.*)", log)):
            results[habit][f"output of {job}"] = said
    for habit in HABITS:
        for path in (project / habit).rglob("*"):
            # Bytecode holds the time of its source.
            content = path.read_bytes() if path.is_file() and path.suffix != ".pyc" else None
            results[habit][path] = (path.lstat().st_mode, path.resolve(), content)
    shutil.rmtree(folder)  # Both kinds of job use the same paths.
    return codes, results


@pytest.mark.slow
@pytest.mark.parametrize("jobs", ["a", pytest.param("ab", marks=pytest.mark.slow)])
def test_files_output_and_exit_codes_are_those_under_sbatch(cluster, tmp_path, jobs):
    plain_codes, plain = run_jobs(cluster, tmp_path / "work", jobs, submits=False)
    codes, ours = run_jobs(cluster, tmp_path / "work", jobs, submits=True)
    # A habit that failed in both would prove nothing.
    failing = [x for x in HABITS if re.search("Error|not found", str(plain[x]["output of a"]))]
    assert failing == ["default_config"]
    assert codes == plain_codes == [0, 3][: len(jobs)]
    different = [habit for habit in HABITS if ours[habit] != plain[habit]]
    assert ours == plain, f"{len(different)} of {len(HABITS)} differ: {different}"
