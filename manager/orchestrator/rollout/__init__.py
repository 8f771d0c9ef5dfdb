"""The checks that a new version passes before its update begins: release command and canary."""
