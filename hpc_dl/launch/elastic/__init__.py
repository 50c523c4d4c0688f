"""The launcher side of elastic jobs: slots, host discovery and replacement of lost ranks."""
