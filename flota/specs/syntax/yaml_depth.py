"""Limits the nesting and the size of YAML while it is parsed.

ruamel.yaml's limit of depth applies too late: its scanner reads ahead, and visits each open bracket for each token.
"""

from typing import Any

from ruamel.yaml import YAML
from ruamel.yaml.composer import Composer, ComposerError
from ruamel.yaml.scanner import Scanner, ScannerError

from flota.specs.syntax.yaml_size import MAX_NODES

MAX_DEPTH = 60
TOO_DEEP = f"it is nested too deeply: at most {MAX_DEPTH} levels are read"
TOO_LARGE = f"it is too large: at most {MAX_NODES:,} keys and values are read"


class DepthLimitedScanner(Scanner):
    """Raises ScannerError at the first collection that is more than MAX_DEPTH levels below the document's root."""

    def fetch_more_tokens(self) -> Any:
        open_collections = self.flow_level + len(self.indents)
        if open_collections > MAX_DEPTH + 1:
            raise ScannerError(problem=TOO_DEEP, problem_mark=self.reader.get_mark())
        return super().fetch_more_tokens()


class _CountingComposer(Composer):
    """Raises ComposerError at the first key or value beyond `most`."""

    count = 0
    most = MAX_NODES

    def compose_node(self, parent: Any, index: Any) -> Any:
        self.count += 1
        if self.count > self.most:
            raise ComposerError(problem=TOO_LARGE, problem_mark=self.parser.peek_event().start_mark)
        return super().compose_node(parent, index)


def limited_parser(scanner: type[DepthLimitedScanner] = DepthLimitedScanner, nodes: int = MAX_NODES) -> YAML:
    """Return a parser for YAML that a user has supplied. Its `composer.count` is the number of nodes read."""
    parser = YAML(typ="safe", pure=True)
    parser.Scanner = scanner
    parser.Composer = _CountingComposer
    parser.composer.most = nodes
    return parser
