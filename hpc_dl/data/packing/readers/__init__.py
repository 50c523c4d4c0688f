"""Readers for the source formats of ``hpc-dl data pack``, one module per format."""
