"""The on-disk format of a checkpoint: a manifest, and one safetensors shard per rank."""
