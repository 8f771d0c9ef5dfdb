"""Which tasks a node sends connections to when it knows better than the managers, or hears none."""
