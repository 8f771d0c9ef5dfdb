"""Which of Docker's images a take-over continues."""

from types import SimpleNamespace

import pytest

from flota.admin.take_over.survey import dockers_image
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
