"""Write and deploy an example stack."""

from pathlib import Path

from tests.unit.cli.conftest import Flota, Ran
from tests.unit.cli.daemon import Daemon

# Settings that keep waits short: no monitor period, and no slow shutdown.
QUICK = """
x-quick: &quick
  stop_grace_period: 0s
  deploy: &deploy
    restart_policy: &restart {delay: 0s}
    update_config: &update {monitor: 10ms}
"""
SHOP = (
    QUICK
    + """
services:
  web:
    <<: *quick
    image: web:${VERSION:-1}
    deploy: {<<: *deploy, replicas: 2}
    configs: [page]
  db:
    <<: *quick
    image: db
    secrets: [password]
    networks: [default, back]
networks:
  back: {internal: true}
secrets:
  password: {environment: DB_PASSWORD}
configs:
  page: {content: hello}
"""
)
UNCHANGED = "Nothing changed: stack shop is what the files say"


def write(folder: Path, text: str, name: str = "compose.yml") -> Path:
    file = folder / name
    file.write_text(text)
    return file


def deploy(flota: Flota, file: Path, *argv: str, name: str = "shop") -> Ran:
    return flota("stack", "deploy", "-c", str(file), *argv, name)


def names_of(daemon: Daemon, kind: str) -> set[str]:
    return {each.spec.annotations.name for each in getattr(daemon.cluster.store, kind)}
