"""What the adapters, the data sources and the checkpoints share about a script's training loop."""
