"""Build Horovod for the frameworks at hand, and keep its wheels."""
