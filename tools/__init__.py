"""Scripts that set up, package and demonstrate flota. None of them is installed."""
