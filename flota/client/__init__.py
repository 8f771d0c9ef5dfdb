"""flota's Python API, below the command line and the dashboard (docs/python.md). Nothing here prints."""
