"""Gradient hooks and fusion buckets behind ``DistributedOptimizer``."""
