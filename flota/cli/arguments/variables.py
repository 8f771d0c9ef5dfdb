"""Names of environment variables that several modules of the command line need."""

# Set by the shells' completion scripts (flota completion).
COMPLETE_VARIABLE = "_FLOTA_COMPLETE"
