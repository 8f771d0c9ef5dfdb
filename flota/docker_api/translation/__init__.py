"""Converts between the JSON of Docker's API and flota's messages, without I/O. Also used by `flota … inspect`."""
