"""Templates of Slurm job scripts, and site profiles. This package contains no code."""
