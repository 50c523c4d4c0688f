"""Name the recipe for Keras 2 when a script fails on Keras 3 under ``--as-horovod``."""

import sys
from dataclasses import replace

from hpc_dl.errors import HpcDlError
from hpc_dl.launch.protocol import ExitReport

#: Removed API fails in too many ways to recognize, so these are the errors of any wrong call.
_WRONG_CALLS = (AttributeError, ImportError, NotImplementedError, TypeError, ValueError)


def add_to(report: ExitReport, error: BaseException, has_launcher: bool) -> ExitReport:
    """Return the report with the recipe, if the script may have used removed API.

    Without a launcher, the traceback is the last output, so the error gets the recipe as a note.
    """
    recipe = _recipe(error)
    if not recipe or has_launcher:
        return replace(report, remedy=recipe)
    error.add_note(recipe)
    return replace(report, summary=f"{report.summary.rstrip('.')}. {recipe}")


def _recipe(error: BaseException) -> str:
    is_wrong_call = isinstance(error, _WRONG_CALLS) and not isinstance(error, HpcDlError)
    is_on_keras3 = "keras" in sys.modules and "tf_keras" not in sys.modules
    if not (is_wrong_call and is_on_keras3):
        return ""
    tensorflow = sys.modules.get("tensorflow")
    if tensorflow is None or getattr(error, "obj", None) is tensorflow:  # That is TensorFlow 1.
        return ""
    version = ".".join(str(getattr(tensorflow, "__version__", "")).split(".")[:2])
    return (
        "If the script was written for Keras 2, run `pip install --no-deps "
        f"'tf_keras=={version}.*'` and set TF_USE_LEGACY_KERAS=1"
    )
