"""The parts of a worker that exist only in a swarm, and what they report or save."""
