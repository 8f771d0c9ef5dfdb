"""flota.cli.stack: shared by the commands of `flota stack`: Compose files, a stack's objects, deploying, removing."""
