"""Models for the jobs, examples and benchmarks. Each module imports only one framework."""
