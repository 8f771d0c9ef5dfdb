"""No module finds out what another has meant by searching for its English (docs/internals/messages.md)."""

import re

from tests.unit.sources import modules

# A string that is searched for: in a call, as the left side of `in`, or as a raw string, which is a pattern.
CALLS = "search|match|fullmatch|findall|sub|compile|(?:starts|ends)with|r?partition|split|replace|remove(?:pre|suf)fix"
SOUGHT = re.compile(rf'(?:\.(?:{CALLS})\(\s*[rfb]*|\brf?)"(.*?)"|"([^"\n]*)" (?:not )?in [a-z_]')
# Three words in a row make a phrase.
PHRASE = re.compile(r"(?<![\w\\])[a-z]+(?: [a-z]+){2,}\b")
COMMENT = re.compile(r'(?s:""".*?""")|# .*')
ALLOWED = {
    # The words of the kernel, the container runtime, restic and ssh.
    *("does not exist", "does not match", "executable file not found", "is a dir", "key verification failed"),
    *("no space left", "no such file", "no such file or directory", "not found in", "space left on device"),
    # Docker's phrase, and the command that Docker's clients get under Docker's name.
    *("failure or early termination of", "run flota swarm"),
    # Stored texts: the output in an error, and a warning of a release before 0.11.0.
    *("ended with status", "is not set", "so an empty string is used"),
    # Raw strings that are no patterns.
    *("allowed are letters", "table inet flota"),
}


def parsed_phrases(sources):
    """Return the phrases that one module searches for, and that another one writes."""
    sources = {name: COMMENT.sub("", source) for name, source in sources.items()}
    written = {name: SOUGHT.sub("", source) for name, source in sources.items()}
    return {
        phrase
        for name, source in sources.items()
        for found in SOUGHT.findall(source)
        for phrase in PHRASE.findall("".join(found))
        if any(phrase in text for other, text in written.items() if other != name)
    }


def test_no_module_searches_for_a_phrase_that_another_writes():
    sources = {name: path.read_text() for name, path in modules().items() if not name.startswith("flota.v1")}
    assert parsed_phrases(sources) - ALLOWED == set()


def test_a_search_for_a_phrase_is_found():
    writer = 'raise Refused(f"service {name} has no node")'
    for reader in ('if "has no node" in error:', 'error.endswith("has no node")', 'WHY = r"(.+) has no node"'):
        assert parsed_phrases({"writer": writer, "reader": reader}) == {"has no node"}
    assert not parsed_phrases({"writer": writer, "reader": 'error.endswith("words of git")'})
