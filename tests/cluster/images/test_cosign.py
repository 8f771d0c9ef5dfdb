"""The manual's lines sign an image with the real cosign, and flota verifies the signature."""

import asyncio
import os
import re
import subprocess
from pathlib import Path

import pytest

from flota.manager.operations.images.signatures import Unproven, Wanted, prove
from flota.rpc.errors import InvalidArgument
from tests.needs import TOOLS
from tests.unit.worker.images.making import MadeImage, tar
from tests.unit.worker.images.signing import SigningKey

MANUAL = Path(__file__).resolve().parents[3] / "docs/reference/security.md"
LINES = re.findall(r"^cosign .*", MANUAL.read_text(), re.MULTILINE)


@pytest.mark.needs("cosign")
async def test_a_signature_by_the_manuals_lines_verifies(store, registry, tmp_path):
    digest, image = registry.push(MadeImage([tar([("file", b"1")])]), "cosigned:1"), f"{registry.address}/cosigned:1"
    script = "\n".join(LINES).replace("registry.example.com/team/app:1", image)
    variables = {"PATH": f"{TOOLS['cosign'].parent}:{os.defpath}", "HOME": str(tmp_path), "COSIGN_PASSWORD": ""}
    # A request to any server but the registry would fail here.
    variables["HTTPS_PROXY"] = f"http://{registry.address}"
    await asyncio.to_thread(subprocess.run, ["sh", "-ec", script], cwd=tmp_path, env=variables, check=True)
    wanted, proofs = Wanted(image, ((tmp_path / "cosign.pub").read_bytes(),)), {}
    await prove(Unproven(wanted, ""), store.signatures, proofs)
    assert proofs[wanted] == f"{image}@{digest}"
    with pytest.raises(InvalidArgument, match="no signature by a key"):
        await prove(Unproven(Wanted(image, (SigningKey().public,)), ""), store.signatures, proofs)
