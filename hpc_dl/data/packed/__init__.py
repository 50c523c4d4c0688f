"""Packed datasets: indexed WebDataset shards with a manifest."""
