"""The leader's loops beside orchestration, allocation and scheduling."""
