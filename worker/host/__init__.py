"""The machine's kernel settings, memory and metrics."""
