"""Who uses the dashboard, and which controls that user gets."""
