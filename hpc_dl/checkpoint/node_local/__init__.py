"""Node-local checkpoints, with erasure coding that rebuilds the files of failed nodes."""
