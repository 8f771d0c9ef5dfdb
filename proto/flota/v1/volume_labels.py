"""Volume labels that flota interprets in the same way as Docker."""

# The label of an anonymous volume.
ANONYMOUS = "com.docker.volume.anonymous"
