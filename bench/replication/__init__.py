"""The examples of replicated databases through planned changes, failures and the procedures of their guide."""
