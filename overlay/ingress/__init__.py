"""Traffic from outside: published ports, the PROXY protocol, floating addresses."""
