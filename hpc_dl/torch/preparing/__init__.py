"""``hvd.prepare``: distribute the model, the optimizer and the loader of a single-GPU script."""
