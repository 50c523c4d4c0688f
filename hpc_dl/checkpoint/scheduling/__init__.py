"""When to save and to stop: intervals, signals, the time limit, and the ranks' agreement."""
