"""The resumable distributed sampler: epoch order, per-rank shards and dynamic batch sizes."""
