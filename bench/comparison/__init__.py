"""The peers, measurements and reports of `bench.swarm`."""
