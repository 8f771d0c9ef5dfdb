"""The routes of all endpoints."""

from __future__ import annotations

from flota.docker_api.endpoints import (
    archive,
    attach,
    build,
    buildkit,
    containers,
    diff_and_commit,
    events,
    exec,
    images,
    logs,
    networks,
    nodes,
    secrets,
    services,
    standalone,
    stats,
    swarm,
    system,
    tasks,
    volumes,
)
from flota.docker_api.http import Route, routes

ROUTES: list[Route] = routes(
    system.ROUTES,
    swarm.ROUTES,
    nodes.ROUTES,
    services.ROUTES,
    tasks.ROUTES,
    secrets.ROUTES,
    networks.ROUTES,
    logs.ROUTES,
    events.ROUTES,
    images.ROUTES,
    build.ROUTES,
    buildkit.ROUTES,
    containers.ROUTES,
    archive.ROUTES,
    standalone.ROUTES,
    diff_and_commit.ROUTES,
    exec.ROUTES,
    attach.ROUTES,
    stats.ROUTES,
    volumes.ROUTES,
)
