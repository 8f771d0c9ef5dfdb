"""Programs in flota's containers see what they see in Docker's."""

from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.cluster.docker_api.container_probes import ANSWERS, observe


@pytest.mark.xdist_group("gateway")
def test_containers_give_dockers_recorded_answers(client: Any, tmp_path: Path) -> None:
    assert observe(client.api, tmp_path) == yaml.safe_load(ANSWERS.read_text())
