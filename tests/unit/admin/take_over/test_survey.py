"""Which of Docker's images a take-over continues."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from flota.admin.take_over.facts import DockerImage
from flota.admin.take_over.images import image_warnings
from flota.admin.take_over.survey import dockers_image
from flota.stacks.translation.builds import Build
from tests.unit.admin.take_over.projects import container, facts


@pytest.mark.parametrize(
    ("former_name", "held", "expected"),
    [
        ("app:1", ["sha256:running", "app:1"], "sha256:running"),
        # With containerd's image store, a repeated build drops the container's image.
        ("app:1", ["app:1"], "app:1"),
        ("app:1", [], None),
        ("other", ["sha256:running", "other", "app:1"], "app:1"),
        ("other", ["sha256:running", "other"], None),
    ],
)
async def test_the_containers_image_comes_before_the_tag(former_name, held, expected):
    async def image(reference):
        return reference if reference in held else None

    running = container("app", image_name=former_name, image_id="sha256:running")
    found = facts("services: {app: {image: 'app:1'}}", [running])
    assert await dockers_image(SimpleNamespace(image=image), found.stack.services[0], found) == expected


@pytest.mark.parametrize(
    ("former_name", "is_built", "taken", "expected"),
    [
        ("app:1", False, "sha256:newer", ["runs another version of app:1"]),
        ("other", True, "sha256:newer", ["runs another version of app:1"]),
        ("other", False, "sha256:newer", ["the image is other in Docker"]),
        ("other", True, "sha256:running", []),
    ],
)
def test_the_plan_warns_if_the_tag_names_another_version(former_name, is_built, taken, expected):
    running = container("app", image_name=former_name, image_id="sha256:running")
    found = facts("services: {app: {image: 'app:1'}}", [running])
    if is_built:
        build = Build("app", ("app:1",), ".", "", "", "", "", pull=False, no_cache=False, services=("app",))
        found.stack = replace(found.stack, builds=[build])
    found.images = {found.stack.services[0].annotations.name: DockerImage(taken, 1, "", "")}
    for words, warning in zip(expected, image_warnings(found), strict=True):
        assert words in warning
