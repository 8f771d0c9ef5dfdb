"""The manager: consensus (raft, store), control loops (orchestrator, scheduler, allocator), and the API services."""
