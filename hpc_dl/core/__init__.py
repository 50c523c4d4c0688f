"""Framework-independent foundations: tensor views, launcher variables, options and step timing.

This file imports nothing, because the staging agents use modules of this package without NumPy.
"""
