"""`stack deploy --ship-files` does not replace existing data with an empty volume."""

from pathlib import Path

import pytest

from tests.unit.cli.conftest import Flota
from tests.unit.cli.daemon import Daemon


@pytest.mark.parametrize("is_deployed", [True, False])
def test_a_deploy_that_would_replace_data_with_an_empty_volume_is_refused(
    swarm: Daemon, flota: Flota, tmp_path: Path, is_deployed: bool
) -> None:
    (tmp_path / "compose.yml").write_text("services: {db: {image: busybox, volumes: [./data:/data]}}")
    deploy = ("stack", "deploy", "--detach", "--resolve-image=never", "-c", str(tmp_path / "compose.yml"), "shop")
    if is_deployed:
        assert flota(*deploy).status == 0
    else:
        tmp_path.chmod(0o755)
        (tmp_path / "data").mkdir(0o700)
        (tmp_path / "data/table").touch()
    refused = flota(*deploy, "--ship-files")
    assert (refused.status, "the empty volume shop_data" in refused.err) == (1, True), refused.err
