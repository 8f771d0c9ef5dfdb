"""Settings and verdicts of release commands, canaries and autoscaling."""
