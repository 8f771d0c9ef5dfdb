"""The file names that are looked for when none is given, in the order of preference."""

# For a stack that reads one file.
DEFAULT_FILES = ("compose.yaml", "compose.yml", "docker-compose.yaml", "docker-compose.yml")
# Docker Compose reads the first of these files, and then the first of the override files.
COMPOSE_FILES = ("compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml")
OVERRIDE_FILES = tuple(f"{stem}.override.{end}" for stem in ("compose", "docker-compose") for end in ("yml", "yaml"))
SUFFIXES = (".yml", ".yaml")
