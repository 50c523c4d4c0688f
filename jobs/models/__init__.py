"""Networks for jobs, examples and benchmarks; each module needs one framework."""
