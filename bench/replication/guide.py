"""The commands of the guide "Run a replicated database", read from its text so that the two cannot drift apart."""

import re
import shlex
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
_PAGE = ROOT / "docs/guides/replicated-databases.md"
_HEADING_OR_BLOCK = re.compile(r"^#+ (?P<heading>[^\n]+)$|^```\w*\n(?P<code>.*?)^```$", re.MULTILINE | re.DOTALL)


class Guide:
    """The page's code blocks by heading, and a record of the commands that have run."""

    def __init__(self) -> None:
        self._blocks: dict[str, list[list[str]]] = {}
        self._used: set[str] = set()
        heading = ""
        for match in _HEADING_OR_BLOCK.finditer(_PAGE.read_text()):
            heading = match["heading"] or heading
            if commands := re.findall(r"^flota .+", match["code"] or "", re.MULTILINE):
                self._blocks.setdefault(heading, []).append(commands)

    def blocks(self, heading: str) -> list[list[str]]:
        """Return the `flota` commands of each code block under a heading, as they are written."""
        return self._blocks[heading]

    def arguments(self, command: str, names: dict[str, str]) -> list[str]:
        """Return a command's arguments, with the page's sample names replaced, and record the command as run.

        A name is replaced where it is a whole argument or ends one: {"pg-3": "pg-1"} also changes `postgres_pg-3`.
        """
        self._used.add(command)
        arguments = shlex.split(command, comments=True)[1:]
        if not names:
            return arguments
        sample = re.compile(rf"(?<![A-Za-z0-9])({'|'.join(map(re.escape, names))})$")
        return [sample.sub(lambda match: names[match[0]], argument) for argument in arguments]

    def unused(self, example: str) -> list[str]:
        """Return the commands that have not run, of the blocks that name the example."""
        blocks = [block for blocks in self._blocks.values() for block in blocks if example in " ".join(block)]
        return [command for block in blocks for command in block if command not in self._used]
