"""Compare runs, for ``hpc-dl compare`` and ``hpc-dl sweep report``."""
