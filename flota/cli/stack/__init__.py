"""flota.cli.stack: loads the Compose files of the `flota stack` commands."""
