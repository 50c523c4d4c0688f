"""The command line: ``hpc-dl``."""

import importlib
from typing import Any

import click

from hpc_dl import __version__
from hpc_dl.errors import HpcDlError, OptionError

__all__ = ["main"]
#: Sub-command -> (module, line in --help). A module is imported when its command is used.
_COMMANDS = {
    "cancel": ("hpc_dl.cli.cancel", "End a job on Slurm for good."),
    "checkpoint": ("hpc_dl.cli.checkpoint", "Show, check, remove and export checkpoints."),
    "compress": ("hpc_dl.cli.compress", "List the gradient compressors."),
    "data": ("hpc_dl.cli.data", "Pack data sets into shards; list, check and show them."),
    "doctor": ("hpc_dl.cli.doctor", "Show what is installed, what works, and what to repair."),
    "horovod": ("hpc_dl.cli.horovod", "Build Horovod for this environment, or show its state."),
    "logs": ("hpc_dl.cli.logs", "Show what a job on Slurm prints."),
    "launch": ("hpc_dl.cli.launch", "Run a Python script on several ranks of this machine."),
    "strategies": ("hpc_dl.cli.strategies", "List the strategies that keep one common model."),
    "top": ("hpc_dl.cli.top", "Show what the ranks of a running job are doing."),
    "plan": ("hpc_dl.cli.plan", "Predict what a model needs on some cluster."),
    "preflight": ("hpc_dl.cli.preflight", "Check the nodes of a job before it trains."),
    "report": ("hpc_dl.cli.report", "Write a run as one HTML page."),
    "resume": ("hpc_dl.cli.resume", "Submit a run on Slurm again, to resume it."),
    "scaling": ("hpc_dl.cli.scaling", "Run a job on several numbers of ranks, and compare."),
    "server": ("hpc_dl.cli.server", "Add parameter servers to a running job, or remove some."),
    "status": ("hpc_dl.cli.status", "Show the status of jobs on Slurm."),
    "submit": ("hpc_dl.cli.submit", "Submit a Python script to Slurm."),
    "sweep": ("hpc_dl.cli.sweep", "Train with many settings as one job, and compare them."),
}


class CommandGroup(click.Group):
    """A group that imports a sub-command only when it is run, so that the program starts fast."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return sorted(_COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in _COMMANDS:
            return None
        command = importlib.import_module(_COMMANDS[cmd_name][0]).command
        assert isinstance(command, click.Command)
        return command

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        with formatter.section("Commands"):
            formatter.write_dl([(name, _COMMANDS[name][1]) for name in self.list_commands(ctx)])

    def invoke(self, ctx: click.Context) -> Any:
        """Run the command; print errors of this package as one message, without a traceback."""
        try:
            return super().invoke(ctx)
        except HpcDlError as error:
            click.secho(f"Error: {error}", fg="red", err=True)
            ctx.exit(2 if isinstance(error, OptionError) else 1)


@click.group(cls=CommandGroup, context_settings={"help_option_names": ["-h", "--help"]})
@click.version_option(__version__, prog_name="hpc-dl")
def main() -> None:
    """Distributed deep learning on supercomputers.

    \b
    Examples:
      hpc-dl doctor                      is everything there, and does it work?
      hpc-dl launch -n 2 train.py        run a script on two ranks
      hpc-dl submit train.py --nodes 2   run it on a cluster with Slurm
      hpc-dl horovod build               compile Horovod for this environment
      hpc-dl compress list               how gradients can be compressed
    """
