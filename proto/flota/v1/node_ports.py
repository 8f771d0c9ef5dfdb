"""The fixed ports on which nodes reach each other."""

# TCP. A node takes one of the next seven ports if this one is in use.
IMAGE_PORT = 7946
# TCP. Concurrent transfers, as in a drain, use several ports.
VOLUME_PORTS = range(7954, 7962)
# UDP, for encrypted networks: one for each of a node's two keys.
ENCRYPTED_PORTS = (51820, 51821)
