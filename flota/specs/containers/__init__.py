"""The settings of a container, with Docker's meaning. Pure."""
