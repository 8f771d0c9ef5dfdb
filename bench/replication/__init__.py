"""The PostgreSQL example through planned changes and failures."""
