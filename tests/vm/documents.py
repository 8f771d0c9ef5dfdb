"""Extracts the commands and files from a page of the manual, for tests that run the page as written.

Blocks marked `sh` are run line by line. A block that follows a file name is that file's content.
"""

import re
from collections.abc import Iterator


def steps(text: str) -> Iterator[tuple[str, str]]:
    """Yield (file name, content) for each file, and ("", command line) for each command."""
    for name, language, block in re.findall(r"^(?:`(\S+)`:\n)?```(\w*)\n(.*?)^```", text, re.DOTALL | re.MULTILINE):
        if name:
            yield name, block
        elif language == "sh":
            yield from (("", line) for line in block.splitlines())
