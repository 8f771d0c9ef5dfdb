"""Child processes, and the memory and priority of flota's own processes."""
