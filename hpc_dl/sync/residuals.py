"""Compression state."""
