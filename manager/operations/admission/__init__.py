"""The rules that admit or refuse a change of a service."""
