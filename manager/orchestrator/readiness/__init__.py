"""The ports on which a task has to listen to be ready. task_ports.py has the rule."""
