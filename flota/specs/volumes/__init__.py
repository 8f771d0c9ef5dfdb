"""Rules and syntax for volumes: writers, copies and backups."""
