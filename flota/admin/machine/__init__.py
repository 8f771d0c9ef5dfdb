"""Requirements of a node, for `flota setup`: systemd units, kernel parameters, Debian packages."""
