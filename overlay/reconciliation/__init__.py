"""Decides when the desired state is applied, and restores it after other programs have changed the kernel."""
