"""The state transitions of a service's update, gate and autoscaler."""
