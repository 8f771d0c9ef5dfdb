"""Load balancing of services' virtual addresses."""
