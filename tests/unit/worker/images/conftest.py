"""Short image names refer to Docker Hub, which tests must not contact."""

import pytest


@pytest.fixture(autouse=True)
def without_docker_hub(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> None:
    file = tmp_path_factory.getbasetemp() / "without-docker-hub.conf"
    file.write_text('[[registry]]\nprefix = "docker.io"\nlocation = "127.0.0.1:1"\n')
    monkeypatch.setenv("CONTAINERS_REGISTRIES_CONF", str(file))
