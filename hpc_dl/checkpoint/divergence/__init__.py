"""Detect NaN and spikes, and then stop the run or roll it back."""
