"""Keep the child processes of a rank at work while it saves and stops."""
