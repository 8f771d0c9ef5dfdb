"""Restore tests: start a service on restored data, isolated from everything else (docs/internals/volumes.md)."""
