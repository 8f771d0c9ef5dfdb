"""What confines a container: its user, capabilities, seccomp filter and AppArmor profile."""
