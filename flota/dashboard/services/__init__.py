"""The pages of services and tasks, with their logs and terminals."""
