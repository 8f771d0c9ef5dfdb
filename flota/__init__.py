"""flota, a cluster scheduler. docs/architecture.md describes its packages."""
