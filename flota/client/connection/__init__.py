"""How a session reaches a swarm: addresses, contexts, credentials, SSH and the interceptors of calls."""
