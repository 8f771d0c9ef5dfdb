"""Output that continues until it is interrupted: events, logs, statistics and terminals."""
