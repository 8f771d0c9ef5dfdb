"""Guesses the ports of a service that declares none, from those that its earlier tasks have opened."""
