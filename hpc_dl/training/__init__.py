"""State of the training loop that the adapters, data sources and checkpoints share."""
