"""`make storm`: real programs in a lab, under a seeded series of faults (docs/internals/storm.md)."""
