"""Scenarios that run in a dedicated machine (`make machine-test`), whose kernel has features that others may lack.

Each module is a program that prints its checks, and exits with status 1 if one fails.
"""
