"""flota.cli.stack: code shared by the `flota stack` commands: loading Compose files, printing plans and progress."""
