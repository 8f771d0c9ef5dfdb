"""The desired state, derived from the managers' assignments. Nothing here reads or changes the kernel."""
