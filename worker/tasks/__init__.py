"""Task controllers: each runs one task from ACCEPTED until it ends. The journal keeps their state across restarts."""
