"""Every transcript matches the real output of the Raft members. transcript.py explains the format."""

from pathlib import Path

import pytest

from tests.unit.manager.raft.transcript import rewritten

TRANSCRIPTS = sorted((Path(__file__).parent / "transcripts").glob("*.txt"))


@pytest.mark.parametrize("path", TRANSCRIPTS, ids=lambda path: path.stem)
def test_the_members_output_matches_the_transcript(path: Path) -> None:
    text = path.read_text()
    assert rewritten(text).splitlines() == text.splitlines()


def test_at_least_18_transcripts_are_found() -> None:
    assert len(TRANSCRIPTS) >= 18
