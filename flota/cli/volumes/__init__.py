"""Code shared by the volume and backup commands."""
