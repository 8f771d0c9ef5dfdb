"""restic repositories: their locations, their credentials, and the commands that flota runs on them."""
