"""flota.specs.syntax: the short forms that users write (ports, mounts, devices, durations, sizes)."""
