"""What a new version waits for before its update begins: dependencies, release command and canary."""
