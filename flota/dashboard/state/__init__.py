"""What the dashboard knows of the cluster: its objects, their recent usage, and their view models."""
