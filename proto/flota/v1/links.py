"""The text of a link from one container to another."""


def parse_link(text: str) -> tuple[str, str]:
    """The other container and the alias, of NAME, NAME:ALIAS, or /NAME:/OWN/ALIAS as `docker inspect` shows it."""
    name, _, alias = text.partition(":")
    name = name.removeprefix("/")
    return name, alias.rpartition("/")[2] or name
