"""Random documents are encrypted by the real `sops`; flota must decrypt them as `sops decrypt` does."""

import json
import subprocess
from base64 import b64decode
from random import Random

import pyrage
import pytest
from ruamel.yaml import YAML, nodes

from flota.stacks.sops import decrypted
from tests.examples import soak
from tests.needs import TOOLS

KEY = pyrage.x25519.Identity.generate()
TEXTS = [
    *("", " ", "a b", "no", "y", "null", "~", "true", "22:22", "017", "0o17", "1e3", "1_000", "2024-01-02", "=", "#x"),
    *("a: b", "- a", "<é>&", "line\nline\n", "tab\t", "a\\nb", "'", '"', "\u2028", "\x0c", "😀", "$A", "5432"),
]
NUMBERS = ["0", "-7", "5432", "-1001234567890", "9007199254740993", "5.0", "2.5", "1e21", "1e-7", "1234567.0", "1e-5"]
ONLY_YAML = ["2024-01-02", "2024-01-02 03:04:05", "2024-01-02T03:04:05.123456789+02:00", "0o17", "0x1f", "-.inf", "~"]


def key(rng, number):
    return f"{rng.choice(['k', 'a b', '1', 'é', 'on'])}{number}{rng.choice(['', '', '_unencrypted'])}"


def flow(rng, literals, depth=0):
    """A random value in the syntax that JSON and YAML share."""
    kind = rng.randrange(4 if depth < 3 else 2) if depth else 3
    if kind < 2:
        return json.dumps(rng.choice(TEXTS), ensure_ascii=False) if kind else rng.choice(literals)
    items = [flow(rng, literals, depth + 1) for _ in range(rng.randrange(4) if depth else 25)]
    if kind == 2:
        return f"[{', '.join(items)}]"
    return "{" + ", ".join(f'"{key(rng, number)}": {item}' for number, item in enumerate(items)) + "}"


def document(rng, ending):
    literals = [*NUMBERS, "true", "false", "null", *(repr(rng.uniform(-1, 1) * 10.0**power) for power in (-9, 3, 25))]
    if ending == "json":
        return flow(rng, literals).encode()
    if ending == "yaml":
        return "\n---\n".join(flow(rng, literals + ONLY_YAML) for _ in range(rng.randint(1, 2))).encode()
    if ending == "env":
        values = [text.replace("\n", r"\n") for text in rng.choices(TEXTS, k=25)]
        return "".join(f"K{rng.randrange(20)}{rng.choice(['', '_unencrypted'])}={one}\n" for one in values).encode()
    return rng.randbytes(rng.randrange(1, 300))


def yaml_values(data):
    """Parse YAML into scalars with their tags. Two files with the same result differ only in layout."""

    def value(node):
        if isinstance(node, nodes.MappingNode):
            return [(value(one), value(other)) for one, other in node.value]
        if isinstance(node, nodes.SequenceNode):
            return [value(one) for one in node.value]
        # sops leaves the string "=" unquoted, and only this parser gives it a tag other than str.
        return node.tag.replace(":value", ":str"), b64decode(node.value) if node.tag.endswith("binary") else node.value

    return [value(node) for node in YAML(typ="safe", pure=True).compose_all(data.decode())]


@pytest.mark.needs("sops")
@pytest.mark.parametrize("ending", ["yaml", "json", "env", "bin"])
@pytest.mark.parametrize("seed", [*range(6), *soak(range(6, 100))])
def test_a_random_document_decrypts_as_with_sops(tmp_path, ending, seed):
    def sops(*words):
        environment = {"SOPS_DISABLE_VERSION_CHECK": "1", "HOME": str(tmp_path), "SOPS_AGE_KEY": str(KEY)}
        return subprocess.run(
            [TOOLS["sops"], *words], cwd=tmp_path, env=environment, check=True, stdout=subprocess.PIPE
        ).stdout

    file = tmp_path / f"settings.{ending}"
    file.write_bytes(document(Random(seed), ending))
    (tmp_path / ".sops.yaml").write_text(json.dumps({"creation_rules": [{"mac_only_encrypted": seed % 3 == 2}]}))
    sops("encrypt", "--age", str(KEY.to_public()), "--in-place", file.name)
    same = yaml_values if ending == "yaml" else bytes
    assert same(decrypted(file.read_bytes(), file.name, str(KEY).encode())) == same(sops("decrypt", file.name))
