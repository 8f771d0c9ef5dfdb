"""What sets flota up, packages it and demonstrates it. None of it is installed."""
