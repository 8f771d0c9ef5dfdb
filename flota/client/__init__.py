"""flota's Python API, below the command line and the dashboard (docs/reference/python.md). Nothing here prints."""
