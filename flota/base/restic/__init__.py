"""restic repositories: where they are, how they are opened, and the commands that flota runs on them."""
