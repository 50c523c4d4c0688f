"""Checks for mistakes in a training script that would make it resume incorrectly."""
