"""The test runner behind `make check`, `make test`, `make test-full` and `.ci/run` (docs/internals/testing.md)."""
