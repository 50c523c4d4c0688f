"""A run's checkpoint directory, and the lock and the owner that keep other runs out of it."""
