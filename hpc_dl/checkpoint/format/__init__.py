"""TODO: say what checkpoint.format is for."""
