"""The machinery of the leader's loops: base classes, timers, and the record of loops that fail."""
