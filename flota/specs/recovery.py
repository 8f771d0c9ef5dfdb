"""What the managers and `flota recover` both know of a recovery."""

# The beginning of the hold's reason for a service that a drill does not start.
DRILL_HOLD = "a real recovery"
