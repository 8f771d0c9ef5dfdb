"""Stacks with `build:` for tests."""

from flota.stacks.translation.stack import translate
from tests.unit.stacks.helpers import project

# The id of every image that the tests' daemon builds.
BUILT = "sha256:" + "ab" * 32


def stack_of(**services):
    text = "services:\n" + "".join(f"  {name}: {{{keys}}}\n" for name, keys in services.items())
    return translate(project(text), "shop", building=True)


def inline(dockerfile, more=""):
    return f'build: {{dockerfile_inline: "{dockerfile}", {more}}}'
