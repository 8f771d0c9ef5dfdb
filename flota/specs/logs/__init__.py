"""Log drivers, log lines, and the position and search of a log stream. Pure."""
