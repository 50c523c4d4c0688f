"""Framework-independent parts of optimizer state and gradient sharding (ZeRO-1 and 2)."""
