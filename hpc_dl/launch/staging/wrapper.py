"""The wrapper script that starts each rank with the staged copies on its node.

Launchers run the same command everywhere, but nodes differ in which copies they hold.
"""

import os
import shlex
from collections import defaultdict
from dataclasses import dataclass, field
from pathlib import Path

_BODY = r"""
python=$1
shift
if [[ -n $environment ]]; then
    python=$environment/bin/python3
    for name in PATH PYTHONPATH LD_LIBRARY_PATH VIRTUAL_ENV CONDA_PREFIX; do
        [[ -n ${!name} ]] || continue
        value=:${!name}:
        for prefix in "${prefixes[@]}"; do
            value=${value//":$prefix:"/":$environment:"}
            value=${value//":$prefix/"/":$environment/"}
        done
        export "$name=${value:1:${#value}-2}"
    done
    [[ $PATH == "$environment/bin:"* ]] || PATH=$environment/bin:$PATH
fi

words=("$@")
if [[ -n $data ]]; then
    export HPC_DL_DATA=$data
    first=3  # after `-m hpc_dl.launch.worker SCRIPT`
    [[ $2 == hpc_dl.launch.slurm.agent ]] && first=6  # which follows `-m AGENT ADDRESS`
    if [[ ${words[first - 2]} != hpc_dl.launch.worker ]]; then
        first=$#
    elif [[ ${words[first - 1]} == -m ]]; then
        first=$((first + 1))
    fi
    for ((n = first; n < $#; n++)); do
        word=${words[n]}
        for path in "${spellings[@]}"; do
            for end in "" /; do
                if [[ $word == "$path$end" ]]; then
                    words[n]=$data$end
                elif [[ $word == *=* && ${word#*=} == "$path$end" ]]; then
                    words[n]=${word%%=*}=$data$end
                fi
            done
        done
    done
elif [[ -n $original ]]; then
    export HPC_DL_DATA=$original
fi
exec "$python" "${words[@]}"
"""


@dataclass
class Copies:
    """The staged copies on each node, by host name.

    Args:
        given: The data path as the user wrote it, or "" if no data is staged.
        prefixes: The spellings of the environment's path.
        data: The path of each node's copy of the data.
        environment: The path of each node's copy of the environment.
        share: Whether any node holds only its own shards. All ranks must know, because they must
            sample consistently.
    """

    given: str = ""
    prefixes: tuple[str, ...] = ()
    data: dict[str, str] = field(default_factory=dict)
    environment: dict[str, str] = field(default_factory=dict)
    share: bool = False


def original(given: str) -> Path:
    """Return the absolute form of a data path given by the user."""
    path = os.path.expanduser(given)
    # After a symbolic link, `..` cannot be resolved textually.
    return Path(os.path.realpath(path) if ".." in Path(path).parts else os.path.abspath(path))


def spellings(given: str) -> list[str]:
    """Return the script arguments that refer to the data, without a trailing slash."""
    path = original(given)
    found = {given.rstrip("/"), os.path.normpath(given), str(path)}
    if not os.path.isabs(given):
        found.add(f"./{os.path.normpath(given)}")
    elif path.is_relative_to(Path.cwd()):
        found.add(f"./{path.relative_to(Path.cwd())}")
    return sorted(found)


def script(copies: Copies) -> str:
    """Return the wrapper, which is run as ``bash SCRIPT PYTHON ARGUMENTS...``."""
    lines = [
        "# Starts a rank with what is staged on its node; written at each start of the job.",
        f"original={shlex.quote(str(original(copies.given)) if copies.given else '')}",
        f"spellings=({shlex.join(spellings(copies.given) if copies.given else ())})",
        f"prefixes=({shlex.join(copies.prefixes)})",
        "export HPC_DL_STAGING=1",
        "export HPC_DL_DATA_SHARE=1" if copies.share else "unset HPC_DL_DATA_SHARE",
        "data='' environment=''",
        "case $(uname -n) in",
    ]
    alike = defaultdict(list)
    for host in sorted({*copies.data, *copies.environment}):
        alike[copies.data.get(host, ""), copies.environment.get(host, "")].append(host)
    for (data, environment), hosts in alike.items():
        values = f"data={shlex.quote(data)} environment={shlex.quote(environment)}"
        lines.append(f"    {'|'.join(map(shlex.quote, hosts))}) {values} ;;")
    return "\n".join([*lines, "esac", _BODY])
