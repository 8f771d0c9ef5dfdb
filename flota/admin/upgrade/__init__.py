"""The steps of `flota upgrade`."""
