"""Parse, validate and merge job settings from site profiles and the command line."""

import datetime
import inspect
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, fields
from typing import Any, Literal, get_args, get_origin

from hpc_dl.errors import OptionError

Launcher = Literal["srun", "mpirun"]
Runtime = Literal["apptainer", "podman-hpc", "pyxis", "shifter", "singularity"]
Fabric = Literal["infiniband", "slingshot", ""]
GpuVendor = Literal["amd", "nvidia", ""]
ShellPer = Literal["rank", "node", "job", ""]
#: Minimum values. The minimum of every other integer setting is 0.
_MINIMUM = {"nodes": 1, "tasks_per_node": 1, "cpus_per_task": 1, "links": 1, "server_nodes": 1}
#: The preflight checks that can be skipped one by one.
PREFLIGHT_CHECKS = (
    *("allreduce", "backend", "bandwidth", "binding", "clock", "gpus", "imports", "scratch"),
    *("shm", "slingshot", "sockets", "sums", "threads", "versions"),
)
_VARIABLE = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")


@dataclass(frozen=True)
class Settings:
    """The settings of a job; each is a key of a site profile and of ``--set``.

    Args:
        nodes: Number of compute nodes.
        tasks_per_node: Ranks per node; one for each GPU if the job has any.
        cpus_per_task: CPU cores per rank.
        gpus_per_node: GPUs per node, such as ``4`` or ``a100:4``.
        mem: Memory per node, such as ``64G``.
        time: Time limit of each allocation, as ``HH:MM:SS``. Defaults to the partition's.
        partition: Slurm partition.
        account: Slurm account to charge.
        qos: Slurm quality of service.
        constraint: Features that the nodes must have.
        reservation: Slurm reservation to run in.
        array: Tasks of a job array, such as ``0-7%4``.
        dependency: Slurm dependency, such as ``afterok:123``.
        exclude: Nodes to avoid.
        sbatch_args: Extra sbatch options, each as ``--option=value``.
        modules: Environment modules to load.
        setup: Shell commands to run before the modules are loaded.
        activate: Script, directory or command that activates the Python environment.
        environment: Environment variables, set as ``environment.NAME=value``. A value may refer to
            other variables, as in ``$TMPDIR/x``.
        scratch: Node-local directory, exported as ``HPC_DL_SCRATCH``.
        interface: Network interface between the ranks, such as ``ib0``.
        launcher: Program that starts the ranks: ``srun`` or ``mpirun``.
        mpi: MPI plugin of srun, from ``srun --mpi=list``.
        launch_args: Extra options for the launcher.
        warn_seconds: Seconds before the time limit at which the job is told to save; 0 disables it.
        restarts: Maximum number of restarts after a save or a node failure.
        resumes: The script loads its last checkpoint by itself, so the job may be restarted.
        after_errors: Also restart after an error, if the job has saved since its last start.
        preflight: Check the nodes before training.
        imports: Python modules that the preflight imports on every node.
        spare_nodes: Nodes that stand by to replace failed ones.
        least_nodes: Minimum number of nodes to continue with once no spare is left; 0 means all.
        keep_running: Keep the surviving ranks of an elastic job running instead of restarting
            them. Requires a Checkpointer or ``hvd.elastic.run``.
        grow_nodes: Number of additional nodes that may join such a job.
        links: Number of jobs in a chain.
        server_nodes: Nodes for parameter servers, with one server on each.
        server_cpus: CPU cores per server; 0 means as many as per rank.
        server_mem: Memory per server node.
        container: Container runtime.
        container_args: Extra options for the runtime; ``--nv`` and ``--rocm`` work with all.
        image: Container image.
        mounts: Directories to mount besides the run directory and the working directory.
        stage_data: File or directory to copy to each node's disk, exported as ``HPC_DL_DATA``.
        stage_env: Copy the Python environment to each node's disk.
        stage_background: Start the ranks while the data is still being copied.
        stage_cleanup_job: Queue a job that removes the copies if this one cannot. Disable it on
            sites that wipe the disks after each job.
        job_name: Name of the job in Slurm. Defaults to the name of the run directory.
        hang_timeout: Seconds without progress after which a hung job is ended and restarted; 0
            disables it.
        step_timeout: Seconds without a step, batch or collective after which a job is ended and
            restarted, however busy it looks; 0 disables it.
        allreduce_bandwidth: Expected bus bandwidth of an all-reduce between two full nodes, in
            GB/s. The preflight warns below half of it, and ends the job below a tenth.
        nccl_net: Network that NCCL must use between nodes instead of falling back to TCP, such as
            ``IB`` or ``AWS Libfabric``.
        preflight_comm: Communicator that the preflight tests, such as ``torch`` or ``mpi``. By
            default it is inferred from the script.
        preflight_ignore: Preflight checks to skip, such as ``gpus`` or ``bandwidth``; ``hpc-dl
            preflight --help`` lists them.
        snapshot: Run the code and configuration files as they are at submission.
        shell_per: How often a shell script runs: once per ``rank``, ``node`` or ``job``.
        fabric: Network whose recommended settings apply: ``infiniband`` or ``slingshot``.
        gpu_vendor: Vendor whose recommended settings apply: ``nvidia``, or ``amd`` for ROCm.
    """

    nodes: int = 1
    tasks_per_node: int = 1
    cpus_per_task: int = 1
    gpus_per_node: str = ""
    mem: str = ""
    time: str = ""
    partition: str = ""
    account: str = ""
    qos: str = ""
    constraint: str = ""
    reservation: str = ""
    array: str = ""
    dependency: str = ""
    exclude: str = ""
    sbatch_args: tuple[str, ...] = ()
    modules: tuple[str, ...] = ()
    setup: tuple[str, ...] = ()
    activate: str = ""
    environment: Mapping[str, str] = field(default_factory=dict)
    scratch: str = ""
    interface: str = ""
    launcher: Launcher = "srun"
    mpi: str = "pmix"
    launch_args: tuple[str, ...] = ()
    warn_seconds: int = 120
    restarts: int = 100
    after_errors: bool = False
    preflight: bool = True
    imports: tuple[str, ...] = ()
    spare_nodes: int = 1
    least_nodes: int = 0
    keep_running: bool = False
    grow_nodes: int = 0
    links: int = 3
    server_nodes: int = 1
    server_cpus: int = 0
    server_mem: str = ""
    container: Runtime = "apptainer"
    container_args: tuple[str, ...] = ()
    image: str = ""
    mounts: tuple[str, ...] = ()
    stage_data: str = ""
    stage_env: bool = False
    stage_background: bool = False
    stage_cleanup_job: bool = True
    job_name: str = ""
    hang_timeout: int = 0
    allreduce_bandwidth: float = 0.0
    nccl_net: str = ""
    preflight_comm: str = ""
    preflight_ignore: tuple[str, ...] = ()
    snapshot: bool = True
    shell_per: ShellPer = ""
    fabric: Fabric = ""
    gpu_vendor: GpuVendor = ""
    step_timeout: int = 0
    resumes: bool = False


class Appended(tuple[str, ...]):
    """The entries of ``KEY+=VALUE``, which extend a list instead of replacing it."""


_TYPES: Mapping[str, Any] = {item.name: item.type for item in fields(Settings)}


def describe_settings() -> dict[str, str]:
    """Return the description of each setting, from the docstring of `Settings`."""
    found = re.findall(
        r"^ {4}(\w+): (.*(?:\n {8}.*)*)", inspect.getdoc(Settings) or "", re.MULTILINE
    )
    texts = {name: " ".join(text.replace("``", "").split()) for name, text in found}
    return {name: texts.get(name, "") for name in _TYPES}


def check(given: Mapping[str, object], source: str) -> dict[str, Any]:
    """Validate settings and convert them to their types.

    Args:
        given: Settings as written in a profile. ``gpus-per-node`` means ``gpus_per_node``.
        source: Their origin, for error messages.

    Raises:
        OptionError: A key is unknown or duplicated, or a value has the wrong type.
    """
    found: dict[str, Any] = {}
    for written, value in given.items():
        key = setting_name(written)
        if key in found:
            raise OptionError(f"{source}: {key} is given twice, once as {written!r}; keep one")
        found[key] = _checked(key, value, source)
    return found


def setting_name(written: str) -> str:
    """Normalize the dashes and case of a setting's name. Unknown names are returned unchanged.

    >>> setting_name("gpus-per-node")
    'gpus_per_node'
    """
    key = written.strip().lower().replace("-", "_")
    return key if key in _TYPES else written


def read(pairs: Sequence[str], source: str = "--set") -> dict[str, Any]:
    """Parse ``KEY=VALUE`` settings, including comma-separated lists and ``environment.NAME=VALUE``.

    ``KEY+=VALUE`` appends to a list.

    Raises:
        OptionError: A pair is malformed, or has an unknown key or an invalid value.

    >>> read(["nodes=4", "modules=gcc,cuda/12", "environment.NCCL_DEBUG=INFO"])
    {'nodes': 4, 'modules': ('gcc', 'cuda/12'), 'environment': {'NCCL_DEBUG': 'INFO'}}
    """
    found: dict[str, Any] = {}
    for pair in pairs:
        written, equals, text = pair.partition("=")
        if not equals:
            raise OptionError(f"{source} {pair!r}: expected key=value")
        name, dot, variable = written.partition(".")
        if dot and name == "environment":
            found[name] = {**found.get(name, {}), **_checked(name, {variable: text}, source)}
        elif written.endswith("+"):
            key = setting_name(written[:-1])
            if key in _TYPES and get_origin(_TYPES[key]) is not tuple:
                raise OptionError(f"{source} {pair!r}: {key} is not a list; write {key}={text}")
            earlier = found.get(key, Appended())
            found[key] = type(earlier)((*earlier, *_checked(key, split_list(text), source)))
        else:
            key = setting_name(written)
            several = get_origin(_TYPES.get(key)) is tuple
            found[key] = _checked(key, split_list(text) if several else text, source)
    return found


def _checked(key: str, value: object, source: str) -> Any:
    if key not in _TYPES:
        if isinstance(value, Mapping):
            raise OptionError(
                f"{source}: there is no section [{key}]; put settings at the top of the file, "
                "and variables below [environment]"
            )
        raise OptionError.unknown(f"setting in {source}", key, _TYPES)
    where = f"{source}: {key} = {value!r}"
    value = convert(value, _TYPES[key], where)
    if isinstance(value, int | float) and not _MINIMUM.get(key, 0) <= value < float("inf"):
        raise OptionError(f"{where}: it must be {_MINIMUM.get(key, 0)} or more")
    if key == "preflight_ignore" and not set(value) <= set(PREFLIGHT_CHECKS):
        raise OptionError(f"{where}; valid: {', '.join(PREFLIGHT_CHECKS)}")
    if key == "gpus_per_node":
        if not re.fullmatch(r"([\w.-]+:)?\d+|", value):
            raise OptionError(f"{where}: expected a number, or a type and a number such as a100:4")
        return "" if value == "0" else value
    return value


def merge(*layers: Mapping[str, Any]) -> Settings:
    """Merge settings. Later values win, per variable too, and sbatch options accumulate."""
    return Settings(**combine(*layers))


def combine(*layers: Mapping[str, Any]) -> dict[str, Any]:
    """Merge settings like `merge`, without adding the defaults."""
    merged: dict[str, Any] = {}
    for layer in layers:
        for key, value in layer.items():
            if key == "environment":
                merged[key] = {**merged.get(key, {}), **value}
            elif key == "sbatch_args" or isinstance(value, Appended):
                merged[key] = (*merged.get(key, ()), *value)
            else:
                merged[key] = value
    return merged


def describe_dropped(earlier: Mapping[str, Any], given: Mapping[str, Any]) -> list[str]:
    """Return a warning for each list of which ``given`` removes entries, unless it empties it."""
    warnings = []
    for key, value in combine(earlier, given).items():
        if get_origin(_TYPES[key]) is not tuple or not value:
            continue
        if dropped := [entry for entry in earlier.get(key, ()) if entry not in value]:
            warnings.append(
                f"--set {key}=... replaces the list, and so drops "
                f"{', '.join(map(repr, dropped))}; to add to it, write --set {key}+=..."
            )
    return warnings


def convert(value: object, kind: Any, where: str) -> Any:
    """Convert a value to the type of its setting.

    Args:
        value: The value from a profile or the command line.
        kind: The type: str, int, float, bool, a Literal, a tuple of strings, or a mapping.
        where: The setting and its origin, for error messages.

    Raises:
        OptionError: The value cannot be converted.
    """
    for text in _texts(value):
        if not text.isprintable():
            raise OptionError(
                f"{where}: a line break or control character is not allowed in a setting"
            )
    if get_origin(kind) is Literal:
        if value not in get_args(kind):
            raise OptionError(f"{where}; valid: {', '.join(filter(None, get_args(kind)))}")
        return value
    if get_origin(kind) is tuple:
        if not isinstance(value, list | tuple) or not all(isinstance(part, str) for part in value):
            raise OptionError(f"{where}: expected a list of strings")
        return tuple(value)
    if get_origin(kind) is Mapping:
        return _variables(value, where)
    value = _converted(kind, value)
    if type(value) is not kind:
        wanted = {int: "an integer", float: "a number", bool: "true or false", str: "a string"}[
            kind
        ]
        raise OptionError(f"{where}: expected {wanted}")
    return value


def _converted(kind: type, value: object) -> object:
    """Coerce a TOML or command-line value to ``kind`` where that is unambiguous."""
    if kind is str and isinstance(value, int | datetime.time) and not isinstance(value, bool):
        return str(value)  # time = 02:00:00 and account = 1234 need no quotes
    if kind is int and isinstance(value, str) and re.fullmatch(r"-?\d+", value.strip()):
        return int(value)
    if kind is float and re.fullmatch(r"-?\d+(\.\d*)?", str(value).strip()):
        return float(str(value))
    if kind is bool and value in ("true", "false"):
        return value == "true"
    return value


def _texts(value: object) -> list[str]:
    if isinstance(value, Mapping):
        return [str(part) for part in value.values()]
    return [str(part) for part in value] if isinstance(value, list | tuple) else [str(value)]


def _variables(value: object, where: str) -> dict[str, str]:
    if not isinstance(value, Mapping):
        raise OptionError(f"{where}: expected a table of variables")
    found = {}
    for name, given in value.items():
        if not _VARIABLE.fullmatch(str(name)):
            raise OptionError(f"{where}: {name!r} is not a valid variable name")
        if not isinstance(given, str | int | float | datetime.date | datetime.time):
            raise OptionError(f"{where}: {name} must be text, a number, or true or false")
        # Spell booleans in lowercase, like TOML, JSON and the shell.
        found[str(name)] = str(given).lower() if isinstance(given, bool) else str(given)
    return found


def split_list(text: str) -> list[str]:
    """Split a list at commas, except those inside the value of an option.

    >>> split_list("--cpu-bind=mask_cpu:fe,fe00,--label")
    ['--cpu-bind=mask_cpu:fe,fe00', '--label']
    """
    found: list[str] = []
    for part in filter(None, text.split(",")):
        if found and re.match("-.*=", found[-1]) and not part.startswith("-"):
            found[-1] += f",{part}"
        else:
            found.append(part)
    return found
