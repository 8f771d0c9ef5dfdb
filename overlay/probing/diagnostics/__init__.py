"""Network diagnostics for `flota network doctor`."""
