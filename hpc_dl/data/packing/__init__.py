"""``hpc-dl data pack``: conversion of datasets in common formats to packed shards."""
