"""Removes images: on request, with their last task, or when the disk fills."""
