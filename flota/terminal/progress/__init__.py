"""Shows the progress of work that a command waits for."""
