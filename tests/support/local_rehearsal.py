"""Run `hpc-dl rehearse` with each start as one rank in this process, which saves the imports."""

import gc
import os
import runpy
import sys
from pathlib import Path
from unittest import mock

from click.testing import CliRunner

from hpc_dl.checkpoint.script_checks import stages
from hpc_dl.cli import rehearse as cli
from hpc_dl.errors import HpcDlError, Interrupted
from hpc_dl.health.instrumentation import observed
from hpc_dl.launch.driver.job_result import JobResult
from hpc_dl.training import omissions, samplers
from hpc_dl.world import shutdown


def _start_here(request, *_):
    omissions.reported.clear()
    samplers.note_step(0)
    samplers._created.clear()
    stages.completed.clear()
    if resume := sys.modules.get("hpc_dl.keras.callbacks.resume"):
        resume.completed_fits.clear()
    if keras := sys.modules.get("keras"):  # It numbers the layers of the whole process.
        keras.backend.clear_session()
    gc.collect()
    gc.freeze()  # The models of other starts and tests are not the script's.
    with (
        mock.patch.dict(os.environ, request.environment, HPC_DL_COMM="serial"),
        mock.patch.object(sys, "argv", [request.script, *request.arguments]),
        mock.patch.object(Interrupted, "raised", False),
        mock.patch.object(observed, "on_batch", None),
    ):
        try:
            runpy.run_path(request.script, run_name="__main__")
        except Interrupted:
            return JobResult(75)
        except HpcDlError as error:
            return JobResult(1, f"{type(error).__name__}: {error}", error="Traceback")
        finally:
            shutdown()
    return JobResult(0)


def prepare(folder, monkeypatch):
    monkeypatch.chdir(folder)
    monkeypatch.setattr(cli, "launch_with_restarts", _start_here)
    monkeypatch.setattr(
        "hpc_dl.checkpoint.scheduling.stop.SIGNALS", ()
    )  # A stop leaves their handlers.


def rehearse_here(script, words=""):
    """Return the exit code and the verdict."""
    Path("train.py").write_text(script)
    arguments = ["-n", "1", "train.py", *words.split()]
    done = CliRunner().invoke(cli.command, arguments, catch_exceptions=False)
    return done.exit_code, done.stdout.rpartition("hpc-dl rehearse: ")[2]


def edited(script, edits):
    """Replace parts of a script, each of which must occur in it."""
    for old, new in edits.items():
        assert old in script, old
        script = script.replace(old, new)
    return script


def follow_advice(script, mistake, phrases, remedy=None, code=1):
    """Check the verdict on a mistake, and that the edits of the remedy make the resume exact.

    Without a remedy, the advice leads back to ``script``, which another test rehearses.
    """
    script = edited(script, mistake)
    found, output = rehearse_here(script)
    print(output)
    assert found == code, output
    assert all(phrase in output for phrase in phrases), output
    if remedy is not None:
        assert_exact(edited(script, remedy))
    return output


def assert_exact(script, words=""):
    code, output = rehearse_here(script, words)
    assert code == 0, output
    return output
