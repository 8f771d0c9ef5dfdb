"""The files that a container writes to its image's VOLUMEs, its volumes and its shipped files."""
