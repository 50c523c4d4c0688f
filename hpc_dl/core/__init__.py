"""Foundations: tensor views, files, connections, patches, options and step timing.

This file imports nothing, because the staging agents use modules of this package without NumPy.
"""
