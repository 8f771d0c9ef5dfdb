"""Time in a manager: its clocks, and the limits on how long a step may hold the event loop."""
