"""The pages of volumes and backups."""
