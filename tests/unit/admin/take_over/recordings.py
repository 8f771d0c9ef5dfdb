"""A project as real Dockers have described it (record_docker.py)."""

import json
from pathlib import Path

from flota.admin.take_over.containers import Container
from flota.admin.take_over.facts import DockerImage, Facts
from flota.specs.features import LEVEL
from flota.v1.objects_pb2 import Cluster
from tests.unit.stacks.helpers import stack

ANSWERS = Path(__file__).with_name("answers")
FILE = (ANSWERS / "compose.yml").read_text()


def recorded(version="26.1"):
    return json.loads((ANSWERS / f"{version}.json").read_text())


def project(service, text=FILE, answers=None):
    """The facts about one service of the recorded project."""
    answers = answers or recorded()
    containers = [found for found in map(Container.of, answers["containers"]) if found.service == service]
    image = answers["image"]
    given = Facts(stack(text), containers, image_configs={image["Id"]: image["Config"]})
    given.cluster = Cluster(feature_level=LEVEL)
    given.images = {f"s_{service}": DockerImage(image["Id"], 1)}
    return given
