"""Breaks lines between words. A command continues after a backslash, so that it can still be copied. Pure."""

import re
from unicodedata import combining, east_asian_width

COLOUR = "\x1b\\[[0-9;]*m"
_WORD = r"\s*\S+"
_SHELL_WORD = r"""\s*(?:'[^']*'|"[^"]*"|\S)+"""
_PROGRAM = r"(?:flota|docker|sudo|apt|systemctl|journalctl|sysctl|ufw|ip6?tables|nft|firewall-cmd) "
# A command stands after an indentation, an arrow, or a label and a gap.
_COMMAND_LINE = rf"(?:\s+(?:→ )?|.*:  +){_PROGRAM}"
_FINAL_COMMAND = r"^(.*\S:) (flota [a-z-]+ (?:(?![,.] )[^;()])*)"
# Up to a semicolon outside quotes. An apostrophe in a word opens none.
_STEP = r"""(?:(?<!\w)'[^']*'|"[^"]*"|[^;]|;(?! ))+"""
_CONTINUED = " \\"


def columns_of(text: str) -> int:
    """The number of columns that the text takes in a terminal."""
    text = re.sub(COLOUR, "", text) if "\x1b" in text else text
    if text.isascii():
        return len(text)
    return sum(2 if east_asian_width(letter) in "WF" else not combining(letter) for letter in text)


def filled(text: str, width: int, indent: int = 0, word_pattern: str = _WORD) -> list[str]:
    """Fill lines with words, and indent all but the first. A long word gets less indentation, but is never broken."""
    lines, used = [""], 0
    for word in re.findall(word_pattern, text.rstrip()):
        if used and used + columns_of(word) > width:
            word = word.lstrip()
            word = " " * min(indent, max(1, width - columns_of(word))) + word
            lines.append("")
            used = 0
        lines[-1] += word
        used += columns_of(word)
    return lines


def wrapped_command(line: str, width: int) -> list[str]:
    """Break a shell command outside its quotes."""
    if columns_of(line) <= width:
        return [line]
    *lines, last = filled(line, width - len(_CONTINUED), _indentation(line) + 2, _SHELL_WORD)
    return [*(part + _CONTINUED for part in lines), last]


def wrapped(line: str, width: int) -> list[str]:
    """Break a line of output. It continues below its last column, and a command at its end gets a line of its own."""
    if columns_of(line) <= width:
        return [line]
    if re.match(_COMMAND_LINE, line):
        return wrapped_command(line, width)
    gaps = re.finditer(r"\S  +(?=\S)", re.sub(COLOUR, "", line)[: width // 2 + 1])
    indent = max((gap.end() for gap in gaps), default=_indentation(line) + 2)
    if parts := re.fullmatch(_FINAL_COMMAND, line):
        return [*filled(parts[1], width, indent), *wrapped_command(" " * indent + parts[2], width)]
    return filled(line, width, indent)


def remedy_lines(remedy: str, indent: str) -> list[str]:
    """Give each step of a remedy a line, so that no prose follows a command."""
    return [f"{indent}→ {step.strip()}" for step in re.findall(_STEP, remedy)]


def _indentation(line: str) -> int:
    return len(line) - len(line.lstrip())
