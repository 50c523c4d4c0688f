"""Saving: copy the state, decide which rank writes what, and write it on a thread."""
