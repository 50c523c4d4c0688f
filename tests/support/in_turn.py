"""Run scripts one after the other on the same ranks, which import their frameworks once.

python tests/support/in_turn.py PLAN    a JSON list of [name, folder, [script, argument, ...]]
"""

import json
import os
import re
import runpy
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from hpc_dl import world
from hpc_dl.launch.worker import keep_models

MARK = "== in turn: "
#: Seconds before a run's timeout at which the launcher lets all ranks print their stacks and end.
MARGIN = 20


class Script(NamedTuple):
    """A script with its arguments, and the folder that it runs in."""

    folder: Path
    words: Sequence[object]


def write_plan(scripts: Mapping[str, Script]) -> Path:
    """Write what this program takes as its argument."""
    (folder, _), *_ = scripts.values()
    plan = folder / "plan.txt"  # A JSON file would count as the scripts' configuration.
    plan.write_text(
        json.dumps([(n, str(s.folder), [str(w) for w in s.words]) for n, s in scripts.items()])
    )
    return plan


def run(
    scripts: Mapping[str, Script],
    ranks: int,
    timeout: float,
    where: Sequence[str] = (),
    **variables: str,
) -> dict[str, str]:
    """Run scripts on some ranks, up to the first that fails.

    Args:
        scripts: by name.
        ranks: how many.
        timeout: for all of them.
        where: options of ``hpc-dl launch`` that place the ranks, instead of their number.
        variables: of the environment.

    Returns:
        what each has printed, and then its errors, by name.
    """
    place = where or ("-n", str(ranks))
    limit, plan = str(timeout - MARGIN), str(write_plan(scripts))
    done = subprocess.run(
        [sys.executable, "-m", "hpc_dl.cli", "launch", *place, "--timeout", limit, __file__, plan],
        env={**os.environ, "TF_CPP_MIN_LOG_LEVEL": "3", **variables},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=timeout,
        check=False,
    )
    said, errors = by_script(done.stdout), by_script(done.stderr)
    if done.returncode != 0:
        name = list(said)[-1] if said else "the first"
        said[name] = f"FAILED with exit code {done.returncode}\n{said.get(name, '')}{done.stderr}"
        return said
    return {name: output + errors.get(name, "") for name, output in said.items()}


def by_script(output: str) -> dict[str, str]:
    """Sort the lines of all ranks by the script that printed them."""
    present: dict[str, str] = {}
    said: dict[str, str] = {}
    for line in output.splitlines(keepends=True):
        rank = (re.match(r"\[\d+\] ", line) or [""])[0]
        if line.startswith(rank + MARK):
            present[rank] = line.removeprefix(rank + MARK).strip()
            said.setdefault(present[rank], "")
        elif rank in present:
            said[present[rank]] += line
    return said


def main(plan: str) -> None:
    """Run the scripts of a plan as this rank."""
    port = int(os.environ.get("MASTER_PORT", 20_000))
    for number, (name, folder, words) in enumerate(json.loads(Path(plan).read_text())):
        # At the same one, a rank that is ahead would join the process group of the script before.
        os.environ["MASTER_PORT"] = str(port + 5 + number)  # JAX and TensorFlow have those between
        for stream in (sys.stdout, sys.stderr):
            print(f"{MARK}{name}", file=stream, flush=True)
        if torch := sys.modules.get("torch"):  # The script before may have left a common seed.
            torch.default_generator.manual_seed(1000 + int(os.environ.get("RANK", 0)))
        if identity := sys.modules.get("hpc_dl.runs.admission"):  # A new process has no models.
            identity.trained_models.clear()
        os.chdir(folder)
        sys.argv = words
        sys.path.insert(0, folder)
        try:
            keep_models(runpy.run_path(words[0], run_name="__main__"))
        except SystemExit as end:
            if end.code:
                raise
        sys.path.remove(folder)
        world.shutdown()


if __name__ == "__main__":
    main(sys.argv[1])
