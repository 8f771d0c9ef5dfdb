"""The leader's loops that keep the homes of volumes and bind mounts up to date."""
