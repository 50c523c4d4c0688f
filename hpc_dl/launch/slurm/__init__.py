"""Slurm jobs: their settings, script rendering, submission, supervision and status."""
