"""Rolling reboots: the queue (queue.py), its state machine (steps.py), the plan for one node, and the controller."""
