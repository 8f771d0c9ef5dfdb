"""The terms of all rules: inputs and results of a decision, new tasks, and the state of an update."""
