"""Where a task must run to find its data. homes.py answers the scheduler, and home_writes.py stores homes. Pure."""
