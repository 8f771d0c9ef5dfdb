"""This node's standalone containers, which belong to no service, and its local networks."""
