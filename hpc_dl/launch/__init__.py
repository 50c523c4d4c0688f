"""Launch jobs on many ranks: locally, over ssh, or on Slurm."""
