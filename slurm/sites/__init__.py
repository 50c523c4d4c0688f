"""Profiles of known sites. This package contains no code."""
