"""Sharded, replicated parameter servers, and the workers that train with them."""
