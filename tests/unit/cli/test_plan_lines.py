"""How a plan shows a changed value."""

from pathlib import Path

from tests.unit.cli.conftest import Flota
from tests.unit.cli.daemon import Daemon


def test_a_change_late_in_a_long_value_is_shown(swarm: Daemon, flota: Flota, tmp_path: Path) -> None:
    file = tmp_path / "compose.yml"
    text = f"services: {{web: {{image: nginx, environment: {{TEXT: {'x' * 300}WORD}}}}}}"
    file.write_text(text.replace("WORD", "Hello"))
    assert flota("stack", "deploy", "--detach", "--resolve-image", "never", "-c", str(file), "shop").status == 0
    file.write_text(text.replace("WORD", "Welcome"))
    shown = flota("stack", "diff", "-c", str(file), "shop").out
    assert f"…{'x' * 40}Hello → …{'x' * 40}Welcome" in shown
