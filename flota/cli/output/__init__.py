"""flota.cli.output: output formats: tables, templates, JSON as Docker's tools expect it."""
