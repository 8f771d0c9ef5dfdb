"""Limits the nesting of YAML while it is scanned.

ruamel.yaml's own limit applies too late: its scanner reads ahead, and spends time on each open bracket for each token.
"""

from typing import Any

from ruamel.yaml import YAML
from ruamel.yaml.scanner import Scanner, ScannerError

MAX_DEPTH = 60
TOO_DEEP = f"it is nested too deeply: at most {MAX_DEPTH} levels are read"


class DepthLimitedScanner(Scanner):
    """Raises ScannerError at the first collection that is more than MAX_DEPTH levels below the document's root."""

    def fetch_more_tokens(self) -> Any:
        open_collections = self.flow_level + len(self.indents)
        if open_collections > MAX_DEPTH + 1:
            raise ScannerError(problem=TOO_DEEP, problem_mark=self.reader.get_mark())
        return super().fetch_more_tokens()


def limited_parser(scanner: type[DepthLimitedScanner] = DepthLimitedScanner) -> YAML:
    """Return a parser for YAML that a user has supplied."""
    parser = YAML(typ="safe", pure=True)
    parser.Scanner = scanner
    return parser
