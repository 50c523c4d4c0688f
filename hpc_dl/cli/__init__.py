"""The ``hpc-dl`` command line."""

import difflib
import importlib
from typing import Any

import click

from hpc_dl import __version__
from hpc_dl.errors import HpcDlError, OptionError

__all__ = ["main"]
#: Section of --help -> command -> summary. The module ``hpc_dl.cli.COMMAND`` is imported on use.
_SECTIONS = {
    "Run on this machine, over ssh or in an allocation": {
        "launch": "Run a Python script on several ranks, optionally elastic.",
        "rehearse": "Test that a script resumes exactly from its checkpoints.",
        "server": "Add or remove parameter servers in a running job.",
    },
    "Run on Slurm": {
        "supervise": "In your own batch script, save and restart the training.",
        "submit": "Submit a Python script as a job that requeues itself.",
        "sweep": "Run a hyperparameter sweep as a job array, and compare results.",
        "resume": "Resubmit a run from its last checkpoint.",
        "cancel": "Cancel a job; `resume` can continue it later.",
    },
    "Monitor a run": {
        "status": "Show the state and progress of Slurm jobs and launched runs.",
        "logs": "Show the output of a Slurm job.",
        "top": "Show live throughput and stragglers per rank.",
        "stacks": "Show what each rank is doing, and why a job hangs.",
        "report": "Write an HTML report of a run.",
        "compare": "Compare, rank and average the results of runs.",
    },
    "Manage checkpoints and datasets": {
        "checkpoint": "List, verify, prune and export checkpoints.",
        "data": "Pack datasets into shards, and inspect or verify them.",
    },
    "Tune performance": {
        "scaling": "Measure strong or weak scaling.",
        "plan": "Predict memory use and step time on a cluster.",
        "compress": "List the gradient compressors.",
        "strategies": "List the synchronization strategies.",
    },
    "Check and install": {
        "doctor": "Check the installation and suggest fixes.",
        "preflight": "Check the nodes of an allocation before training.",
        "horovod": "Build Horovod for this environment, or show its status.",
    },
}
_COMMANDS = {name for commands in _SECTIONS.values() for name in commands}


class CommandGroup(click.Group):
    """A click group that imports each subcommand lazily, to keep startup fast."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return sorted(_COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in _COMMANDS:
            return None
        command = importlib.import_module(f"hpc_dl.cli.{cmd_name}").command
        assert isinstance(command, click.Command)
        return command

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        # click suggests only commands that have been imported.
        near = difflib.get_close_matches(args[0], _COMMANDS, 1)
        if near and args[0] not in _COMMANDS and not ctx.resilient_parsing:
            ctx.fail(f"No such command {args[0]!r}. Did you mean {near[0]!r}?")
        return super().resolve_command(ctx, args)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        width = max(map(len, _COMMANDS))  # Align the summaries across sections.
        for title, commands in _SECTIONS.items():
            with formatter.section(title):
                formatter.write_dl([(name.ljust(width), text) for name, text in commands.items()])

    def invoke(self, ctx: click.Context) -> Any:
        """Run the subcommand, and print an `HpcDlError` as a message without a traceback."""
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
      hpc-dl doctor                      check the installation
      hpc-dl launch -n 2 train.py        run a script on two ranks
      hpc-dl submit train.py --nodes 2   submit it to Slurm
      hpc-dl horovod build               compile Horovod for this environment
      hpc-dl compress list               list the gradient compressors
    """
