"""Collectives that survive rank failures and admit new ranks."""
