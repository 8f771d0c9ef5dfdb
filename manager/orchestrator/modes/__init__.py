"""Which slots a service has: one module for each mode."""
