"""flota.stacks: translates Compose files into specs."""
