"""Packed data sets: WebDataset shards, an index beside each, and a manifest."""
