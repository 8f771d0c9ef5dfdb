"""Benchmarks, in one package for each subject. README.md and docs/internals/benchmarks.md have their results.

At the top are the comparison with Docker Swarm and Nomad (`bench.swarm`), the parts of it that other benchmarks share,
`bench.releases`, `bench.many_nodes` and `bench.data_path`. A benchmark's docstring describes its method.
Every swarm of flota comes from `new_swarm`.
Benchmarks may import from tests/, but not the reverse.
"""
