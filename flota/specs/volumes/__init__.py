"""Rules and syntax for volumes: labels, writers, moves, copies and backups. Pure."""
