"""The leader's control loops other than the orchestrator, allocator and scheduler."""
