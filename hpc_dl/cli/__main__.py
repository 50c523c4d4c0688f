"""Run the command line as ``python -m hpc_dl.cli``, for when ``hpc-dl`` is not on ``PATH``."""

from hpc_dl.cli import main

main(prog_name="hpc-dl")
