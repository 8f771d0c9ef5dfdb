"""Access control: users, trusted certificates, limits to stacks, the audit log."""
