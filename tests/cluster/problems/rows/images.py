"""Rows for the transfer of images."""

import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.cluster.problems.frame import row

ROOT = Path(__file__).resolve().parents[4]
# Pulls from a registry on the node's loopback interface. The registry holds the layer back until a file exists.
SLOW_PULL = """
import json, os, subprocess, sys, time
sys.path.insert(0, sys.argv[1])
from tests.unit.images.making import MadeImage, tar
from tests.unit.images.odd_registry import odd_registry

image = MadeImage([tar([("one", b"1")])])
layer = json.loads(image.manifest)["layers"][0]["digest"]
deadline = time.monotonic() + 240

def hold_back(request):
    while layer in request.path and not os.path.exists(sys.argv[2]) and time.monotonic() < deadline:
        time.sleep(0.2)

with odd_registry() as registry:
    registry.put(image)
    registry.before = hold_back
    subprocess.run(["flota", "image", "pull", f"{registry.address}/app:1"], check=True)
"""


@row("image-transfer-stalled", "conditions", "w2", "transfer of image .*/app:1 is stalled: no data has arrived")
def registry_holds_a_layer_back(scene):
    repaired = scene.folder / "registry-repaired"
    command = [sys.executable, "-c", SLOW_PULL, str(ROOT), str(repaired)]
    with ThreadPoolExecutor(1) as pool:
        pulling = pool.submit(scene.nodes["w2"].exec, command, timeout=300)
        try:
            yield
        finally:
            repaired.touch()
        pulling.result()
