"""Control groups: creates, limits, freezes and measures them, on cgroup v1 and v2."""
