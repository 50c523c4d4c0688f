"""Store the environment variables of a submission, so that ``hpc-dl resume`` can repeat them.

Slurm gives a requeued job the variables of its submission, and a resumed job should differ from a
requeued one in nothing. Run directories get archived and shared, however, so only the names of
credentials are stored, and their values come from the shell that resumes the run.
"""

import json
import re
from collections.abc import Callable, Collection, Mapping
from pathlib import Path

from hpc_dl.errors import DataError
from hpc_dl.launch.slurm.record import write_private
from hpc_dl.runs.experiment import VARIABLE, is_setting

#: The file in a run directory.
FILE = Path("slurm", "variables.json")
#: Variables of a login session or of Slurm's commands, whose old values would be stale.
_SESSION = re.compile(
    r"(SSH|XDG_SESSION|DBUS|TMUX|TERM_PROGRAM|VSCODE|GPG)(_\w+)?|SLURM_(CONF|CONF_SERVER|JWT)"
    r"|KRB5CCNAME|TERM|_|PWD|OLDPWD|SHLVL|HOME|USER|LOGNAME|HOST|HOSTNAME|MAIL|DISPLAY"
    r"|XAUTHORITY|STY|WINDOW|COLUMNS|LINES|COLORTERM|XDG_RUNTIME_DIR|TMPDIR"
)
_SECRET_NAME = re.compile(
    r"SECRET|PASSW|PASSPHRASE|CREDENTIAL|COOKIE|WEBHOOK|CONNECTION_STRING"
    r"|(TOKEN|KEY|AUTH|AUTHORIZATION)\d*(_|$)|(^|_)(PASS|PWD|PAT|JWT|DSN|HEADERS)(_|$)",
    re.IGNORECASE,
)
_SECRET_VALUE = re.compile(r"://[^/\s]+@|PRIVATE KEY|(token|password|secret|sig)\"?[=:]", re.I)

#: Variables by name, with None in place of each credential.
Stored = Mapping[str, str | None]


def select(environ: Mapping[str, str]) -> Stored:
    """Return what is stored of an environment."""
    return {
        name: None if _SECRET_NAME.search(name) or _SECRET_VALUE.search(value) else value
        for name, value in sorted(environ.items())
        if not _SESSION.fullmatch(name)
    }


def write(path: Path, stored: Stored) -> None:
    """Write variables to a private file, since a credential may have any name."""
    write_private(path, json.dumps(stored, indent=1) + "\n")


def read(run: Path) -> Stored | None:
    """Return the variables of a run, or None if an earlier release has submitted it.

    Raises:
        DataError: They cannot be read.
    """
    path = run / FILE
    try:
        stored: Stored = json.loads(path.read_bytes())
        for name, value in stored.items():
            if not isinstance(value, str | None) or "=" in name or "\0" in f"{name}{value}":
                raise ValueError(f"{name!r} is not a valid variable")
    except FileNotFoundError:
        return None
    except (OSError, ValueError, AttributeError, RecursionError) as error:
        raise DataError(
            f"{path} cannot be read ({error}); remove it to resume with the variables of this shell"
        ) from error
    return stored


def extend(stored: Stored, environ: Mapping[str, str]) -> Stored:
    """Add the new variables of a resumed job that may affect its result, so that they stay."""
    added = {name: x for name, x in select(environ).items() if is_setting(VARIABLE + name)}
    return {**added, **stored}


def restore(
    stored: Stored | None,
    environ: Mapping[str, str],
    ignored: Collection[str],
    warn: Callable[[str], object],
) -> dict[str, str]:
    """Return the variables for a resumed job, and warn wherever they may surprise the user.

    Args:
        stored: The result of `read`.
        environ: The current variables. Those that the submission lacked are passed on.
        ignored: The variables that the job script sets itself.
        warn: Receives each warning.
    """
    if stored is None:
        warn("the run has no record of its environment variables, so it gets those of this shell")
        return dict(environ)
    values = {name: value for name, value in stored.items() if value is not None}
    changed = {name for name, value in values.items() if environ.get(name, value) != value}
    added = select(environ).keys() - stored.keys()
    missing = stored.keys() - values.keys() - environ.keys()
    for names, text in (
        (changed, "keeps the submitted value of {}; change one with --set environment.NAME=VALUE"),
        (added, "also gets {} from this shell, which it was not submitted with"),
        (missing, "lacks {}, because credentials are not stored; export them before you resume"),
    ):
        if listed := sorted(names - set(ignored)):
            warn(f"the job {text.format(', '.join(listed))}")
    return {**environ, **values}
