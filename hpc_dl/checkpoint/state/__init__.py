"""The contents of a checkpoint: the tracked objects, and what is recorded about them."""
