"""`flota doctor`: checks this machine and its node, and says what is wrong and how to fix it."""
