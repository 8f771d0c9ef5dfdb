"""Who owns an object, and who may use or read it. Pure."""
