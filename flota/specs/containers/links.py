"""Parses Docker's legacy container links."""


def parse_link(text: str) -> tuple[str, str]:
    """Return (container, alias) from NAME, NAME:ALIAS, or /NAME:/OWN/ALIAS as `docker inspect` shows it."""
    name, _, alias = text.partition(":")
    name = name.removeprefix("/")
    return name, alias.rpartition("/")[2] or name
