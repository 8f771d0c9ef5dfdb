"""Pure functions that compare a service with its tasks, shared by managers, workers and clients."""
