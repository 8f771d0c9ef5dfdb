"""What the nodes' reports mean for decisions about tasks. Pure."""
