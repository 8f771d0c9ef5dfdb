"""Rules for subnets and tunnels that managers and clients share."""
