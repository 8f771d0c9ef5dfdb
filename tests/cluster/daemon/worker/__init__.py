"""A package like flota.worker, so that test daemons fork it in the same way."""
