"""Stop a rank in good order: stop requests, its child processes, and a bounded shutdown."""
