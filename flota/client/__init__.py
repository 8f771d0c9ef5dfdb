"""flota's Python API, used by the command line and the dashboard (docs/reference/python.md). It never prints."""
