"""The advice for a bind mount whose source does not exist, for both a deploy's warning and a task's error."""


def remedy(source: str) -> str:
    if source.endswith("/docker.sock"):
        return f"flota serves Docker's API there with: flota daemon --docker-socket {source}"
    return "create it or use a named volume; for a relative path in a Compose file: flota stack deploy --ship-files"
