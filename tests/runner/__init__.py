"""The test runner behind `make check`, `make test`, `make test-slow` and `.ci/run` (docs/internals/testing.md)."""
