"""The flags of torchrun and horovodrun on ``hpc-dl launch``.

Each one is translated into our options, has no effect because ``launch`` does its job anyway, or is
refused with what to type instead. They are hidden from the options of ``--help``, and named in the
command's description.
"""

import os
import re
import shlex
import shutil
import sys
from pathlib import Path
from typing import Any

import click

from hpc_dl.cluster.launcher_env import START_TIMEOUT
from hpc_dl.core.programs import program_output
from hpc_dl.errors import OptionError
from hpc_dl.torch_backend import NAME

#: Flags without an effect, by whether they take a value. Ranks connect without a rendezvous server,
#: and their output is always shown.
_WITHOUT_EFFECT = {
    False: "--use-env --run-path --gloo --mpi --verbose --disable-cache",
    True: "--rdzv-backend --rdzv-endpoint --rdzv-conf --monitor-interval --start-method --role "
    "--tee -t",
}
#: Flags that set environment variables.
_VARIABLES = {
    "--master-addr": "MASTER_ADDR",
    "--master-port": "MASTER_PORT",
    "--rdzv-id": "TORCHELASTIC_RUN_ID",
    "--start-timeout": START_TIMEOUT,
}
_INTERFACE_VARIABLES = ("NCCL_SOCKET_IFNAME", "GLOO_SOCKET_IFNAME", "OMPI_MCA_btl_tcp_if_include")
_TUNING = "hpc_dl needs no such tuning, so remove it; for Horovod itself, pass --env"
#: What to type instead of the flags that are refused.
_REFUSED = {
    "--log-dir --redirects -r --logs-specs --output-filename": (
        "every line starts with its rank, so redirect the output, as in `hpc-dl launch ... 2>&1 | "
        "tee job.log`"
    ),
    "--local-ranks-filter --duplicate-stdout-filters --duplicate-stderr-filters": (
        r"every line starts with its rank, so filter the output, as in `... | grep '^\[0\]'`"
    ),
    "--prefix-output-with-timestamp": "pipe the output through a program such as `ts`",
    "--event-log-handler": "remove it; `hpc-dl status` shows a run's failures and restarts",
    "--local-addr": "pass --master-addr ADDRESS, or --network-interface NAME",
    "--numa-binding": "pass the launcher's own option, as in --mpirun-arg=--bind-to=numa",
    "--virtual-local-rank": "remove it, and select the device by LOCAL_RANK",
    "--signals-to-handle": "remove it; SIGINT, SIGTERM, SIGUSR1 and SIGUSR2 reach the ranks",
    "--shutdown-timeout": "pass --grace SECONDS",
    "--check-build -cb": "run `hpc-dl horovod status`",
    "--jsrun": "pass --allocation",
    "--ssh-port -p --ssh-identity-file -i": "set Port and IdentityFile in ~/.ssh/config",
    "--slots-per-host --slots": "make the discovery script print HOST:SLOTS",
    "--reset-limit --blacklist-cooldown-range": (
        "remove it; a slot whose rank has failed is reused after a pause that doubles each time"
    ),
    "--config-file": "pass its settings as options, or as --env NAME=VALUE",
    "-x": "pass --env NAME=VALUE; exported variables reach the ranks without it",
    "--tcp": "pass --env OMPI_MCA_pml=ob1 --env OMPI_MCA_btl=self,tcp",
    "--timeline-mark-cycles": "pass --env HOROVOD_TIMELINE_MARK_CYCLES=1",
    "--no-stall-check --stall-check-warning-time-seconds --stall-check-shutdown-time-seconds": (
        "hangs are diagnosed anyway, and --hang-timeout SECONDS ends them. Under --as-horovod, "
        "Horovod's HOROVOD_STALL_* variables apply too"
    ),
    "--fusion-threshold-mb": f"{_TUNING} HOROVOD_FUSION_THRESHOLD=BYTES",
    "--cycle-time-ms": f"{_TUNING} HOROVOD_CYCLE_TIME=MS",
    "--cache-capacity": f"{_TUNING} HOROVOD_CACHE_CAPACITY=N",
    "--hierarchical-allreduce": f"{_TUNING} HOROVOD_HIERARCHICAL_ALLREDUCE=1",
    "--hierarchical-allgather": f"{_TUNING} HOROVOD_HIERARCHICAL_ALLGATHER=1",
    "--autotune": f"{_TUNING} HOROVOD_AUTOTUNE=1",
    "--autotune-log-file": f"{_TUNING} HOROVOD_AUTOTUNE_LOG=FILE",
    "--num-nccl-streams": f"{_TUNING} HOROVOD_NUM_NCCL_STREAMS=N",
    "--thread-affinity": f"{_TUNING} HOROVOD_THREAD_AFFINITY=CORES",
    "--mpi-threads-disable": f"{_TUNING} HOROVOD_MPI_THREADS_DISABLE=1",
    "--gloo-timeout-seconds": f"{_TUNING} HOROVOD_GLOO_TIMEOUT_SECONDS=SECONDS",
    "--log-level": "remove it; for Horovod itself, pass --env HOROVOD_LOG_LEVEL=LEVEL",
}


class LaunchCommand(click.Command):
    """A command that translates the flags of torchrun and horovodrun before it runs."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        # Both programs accept underscores in place of dashes.
        self.context_settings["token_normalize_func"] = _with_dashes
        number = click.IntRange(min=1)
        hidden: list[tuple[list[str], dict[str, Any]]] = [
            *(
                ([flag], {"is_flag": not has_value})
                for has_value, flags in _WITHOUT_EFFECT.items()
                for flag in flags.split()
            ),
            *(([flag], {}) for flag in ("--master-addr", "--rdzv-id", "--nproc")),
            (["--master-port"], {"type": click.IntRange(0, 65535)}),
            (["--start-timeout"], {"type": click.IntRange(1, 86400)}),
            (["--standalone"], {"is_flag": True}),
            (["--no-python"], {"is_flag": True}),
            (["--node-rank"], {"type": int}),
            (["--num-proc"], {"type": int}),
            (["--min-np", "--min-num-proc"], {"type": number}),
            (["--max-np", "--max-num-proc"], {"type": number}),
            (["--host-discovery-script"], {}),
            (["--timeline-filename"], {"type": click.Path(dir_okay=False, path_type=Path)}),
            (["--network-interface", "--network-interfaces"], {"multiple": True}),
            (["--mpi-args", "--binding-args"], {"multiple": True}),
        ]
        options = [click.Option(flags, hidden=True, **settings) for flags, settings in hidden]
        self._foreign = [str(option.name) for option in options]
        self.params += options

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse the command line, and explain the flags that are refused."""
        words = list(args)
        try:
            return super().parse_args(ctx, args)
        except click.NoSuchOption as error:
            # click reports only the first letter of an unknown option with a single dash.
            flag = "-cb" if error.option_name == "-c" and "-cb" in words else error.option_name
            for flags, remedy in _REFUSED.items():
                if _with_dashes(flag) in flags.split():
                    raise OptionError(f"hpc-dl launch does not support {flag}: {remedy}") from None
            raise

    def invoke(self, ctx: click.Context) -> Any:
        """Replace the hidden flags with our options, and run the command."""
        given = {name: ctx.params.pop(name) for name in self._foreign}
        _translate_options(given, ctx.params)
        _translate_program(given["no_python"], ctx.params)
        return super().invoke(ctx)


def _with_dashes(word: str) -> str:
    return word if word == NAME else word.replace("_", "-")  # click also passes choices.


def _translate_options(given: dict[str, Any], options: dict[str, Any]) -> None:
    aliases = {"num_proc": "ranks", "nproc": "nproc_per_node", "timeline_filename": "timeline"}
    for name, ours in aliases.items():
        if given[name] is not None:
            if options[ours] is not None:
                raise OptionError(
                    f"--{_with_dashes(name)} repeats --{_with_dashes(ours)}; pass one"
                )
            options[ours] = given[name]
    # Port 0 stands for a free one, which is the default. --env takes precedence.
    values = {name: given[flag[2:].replace("-", "_")] for flag, name in _VARIABLES.items()}
    values |= dict.fromkeys(_INTERFACE_VARIABLES, ",".join(given["network_interface"]))
    options["env"] = (*(f"{n}={value}" for n, value in values.items() if value), *options["env"])
    for text in given["mpi_args"]:
        try:
            options["mpirun_arg"] += tuple(shlex.split(text))
        except ValueError as error:
            raise OptionError(f"--mpi-args {text!r}: {error}") from None
    if given["node_rank"]:
        raise OptionError(f"--node-rank {given['node_rank']}: {RUN_ONCE}")
    if given["standalone"] and (options["allocation"] or (options["nnodes"] or 1) > 1):
        raise OptionError("--standalone means one node; remove it to use several")
    _translate_elastic(given, options)
    if options["discover"] and options["nproc_per_node"]:
        raise OptionError("--nproc-per-node: make the discovery script print HOST:SLOTS instead")


RUN_ONCE = (
    "hpc-dl launch is run once, and starts the ranks of all nodes. Replace --nnodes, --node-rank "
    "and the rendezvous flags with --allocation in a batch job (without srun in front), or with "
    "--hosts node1,node2"
)


def _translate_elastic(given: dict[str, Any], options: dict[str, Any]) -> None:
    """Translate horovodrun's limits. Its minimum defaults to -np, and there is no maximum."""
    least, most, script = given["min_np"], given["max_np"], given["host_discovery_script"]
    if script:
        options["discover"] = script
    if options["elastic"] and (least or most):
        raise OptionError("--min-np and --max-np repeat --elastic MIN:MAX; pass only one form")
    if options["elastic"] or not (least or most or script):
        return
    least = least or options["ranks"]
    if not least:
        raise OptionError("an elastic job needs a minimum size; pass --min-np N or -np N")
    options["elastic"] = f"{least}:{most or ''}"


def parse_nodes(text: str) -> int:
    """Parse the value of ``--nnodes``."""
    least, colon, most = str(text).partition(":")
    if not (least.isdecimal() and int(least) and (most.isdecimal() or not colon)):
        raise click.BadParameter(f"{text!r} is not a number of nodes")
    if colon and int(most) != int(least):
        raise click.BadParameter(
            "a range of nodes is not supported; pass --elastic MIN:MAX with numbers of ranks, and "
            "--hosts or --discover"
        )
    return int(least)


def _translate_program(no_python: bool, options: dict[str, Any]) -> None:
    """Remove a leading ``python [-u] [-m]``, or find the program of ``--no-python``."""
    program, words = options["script"], list(options["arguments"])
    if options["module"]:
        if no_python:
            raise OptionError("--no-python and -m contradict each other; remove one of them")
        return
    if re.fullmatch(r"python[\d.]*", os.path.basename(program)):
        _check_interpreter(program)
        while words[:1] == ["-u"]:
            options["env"] = ("PYTHONUNBUFFERED=1", *options["env"])
            del words[0]
        if words[:1] == ["-m"]:
            options["module"] = True
            del words[0]
        if not words or words[0].startswith("-"):
            raise OptionError(
                f"{shlex.join([program, *words[:1]])}: expected a script or -m MODULE. Pass the "
                "interpreter's options as variables, as in --env PYTHONWARNINGS=ignore"
            )
        options["script"], options["arguments"] = words[0], tuple(words[1:])
    elif no_python:
        if (path := shutil.which(program)) is None:
            raise OptionError(f"--no-python: {program!r} is not an executable file, nor on PATH")
        options["module"] = True
        options["script"] = "hpc_dl.launch.program"
        options["arguments"] = (path, *words)
    elif program.endswith(".sh") or (not os.path.isfile(program) and shutil.which(program)):
        command = ["bash", program] if program.endswith(".sh") else [program]
        raise OptionError(
            f"{program!r} is not a Python script in this directory; to run it on every rank, pass "
            f"--no-python {shlex.join(command)}"
        )


def _check_interpreter(program: str) -> None:
    """Refuse a Python of another environment, because ranks run under this one."""
    path = shutil.which(program)
    if path is None and program in ("python", "python3"):
        return
    if path is not None and os.path.dirname(path) == os.path.dirname(sys.executable):
        return
    prefix = program_output([program, "-c", "import sys; print(sys.prefix)"]).strip()
    if os.path.realpath(prefix or os.devnull) != os.path.realpath(sys.prefix):
        raise OptionError(
            f"{path or program} is not the Python of this hpc-dl, {sys.executable}, which runs the "
            f"ranks; leave out {program!r}, or use the hpc-dl of that environment"
        )
