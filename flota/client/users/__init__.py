"""How users get their certificates and their access."""
