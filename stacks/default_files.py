"""The file names that Compose looks for when none is given, in the order of its preference."""

DEFAULT_FILES = ("compose.yaml", "compose.yml", "docker-compose.yaml", "docker-compose.yml")
# Docker Compose loads these files automatically. flota does not, because they are usually meant for development.
OVERRIDE_FILES = tuple(name.replace("compose.", "compose.override.") for name in DEFAULT_FILES)
SUFFIXES = (".yml", ".yaml")
