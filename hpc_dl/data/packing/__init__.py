"""``hpc-dl data pack``: read data sets as people have them, and write them as shards."""
