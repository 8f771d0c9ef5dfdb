"""Reads the commands and files of a page of the manual, for tests that run the page as it is written.

Blocks marked `sh` are run line by line. A block that follows a file's name is that file.
"""

import re
from collections.abc import Iterator


def steps(text: str) -> Iterator[tuple[str, str]]:
    """A file's name and its content, or "" and a command line."""
    for name, language, block in re.findall(r"^(?:`(\S+)`:\n)?```(\w*)\n(.*?)^```", text, re.DOTALL | re.MULTILINE):
        if name:
            yield name, block
        elif language == "sh":
            yield from (("", line) for line in block.splitlines())
