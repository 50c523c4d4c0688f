"""Restoring: find the newest intact checkpoint, read it, and load the tracked objects."""
