import os
import subprocess

import pytest

from flota.specs.messages.command_lines import shell_words


def test_plain_names_stay_as_they_are():
    words = ["web_db.1", "--to", "path=/d,schedule=@daily", "registry:5000/app", "10.0.0.0/8"]
    assert shell_words(*words, 80) == " ".join([*words, "80"])


@pytest.mark.parametrize("shell", ["sh", "bash"])
def test_a_shell_passes_printable_arguments_on_unchanged(shell):
    words = ["", "a b", "$(echo x)", "`echo x`", "it's", '"', "\\", "*", "~", "#", "a;b", "é"]
    output = subprocess.check_output([shell, "-c", f"printf '%s\\0' {shell_words(*words)}"], text=True)
    assert output.split("\0")[:-1] == words


@pytest.mark.parametrize("word", ["a\nb", "\x1b[2J", "a  b", "\t'; echo x; '\\", "\u202e", "\udcff"])
def test_characters_that_a_message_would_lose_are_escaped(word):
    text = shell_words(word)
    assert text.isprintable()
    assert " " not in text
    assert subprocess.check_output(["bash", "-c", f"printf %s {text}"]) == os.fsencode(word)
