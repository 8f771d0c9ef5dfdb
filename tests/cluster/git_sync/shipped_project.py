"""A project whose files a lab node ships."""

from pathlib import Path

STACK = """
services:
  web:
    image: busybox:latest
    init: true
    command: sleep 1000
    user: "1000"
    environment: [V=1]
    deploy: {update_config: {monitor: 500ms}, rollback_config: {monitor: 0s}, replicas: 1}
    volumes: ["./app:/app", "./shop.db:/shop.db", "./app/conf:/app/conf:ro"]
"""


class Project:
    def __init__(self, node, folder: Path) -> None:
        self.node, self.folder, self.text = node, folder, STACK
        self.write(**{"app/main": "1", "app/seed": "1", "app/old/file": "1", "app/conf/a": "1", "shop.db": "1"})

    def write(self, **files: str) -> None:
        for name, text in files.items():
            (self.folder / name).parent.mkdir(parents=True, exist_ok=True)
            (self.folder / name).write_text(f"{text}\n")

    def deploy(self, old: str = "", new: str = "", *, check: bool = True) -> str:
        (file := self.folder / "compose.yml").write_text(text := self.text.replace(old, new))
        self.text = text if check else self.text
        return self.node.exec(["flota", "stack", "deploy", "--ship-files", "-c", str(file), "shop"], check=check).stderr

    def run(self, script: str, task: str = "shop_web") -> str:
        return " ".join(self.node.flota("exec", task, "sh", "-ec", script).split())

    def volumes(self, part: str) -> list[str]:
        return [name for name in self.node.flota("volume", "ls", "--here", "-q").split() if part in name]

    def files(self, part: str) -> dict[str, str]:
        tops = [top for name in self.volumes(part) for top in self.node.disk.glob(f"flota/**/volumes/{name}/_data")]
        found = ((top, path) for top in tops for path in top.rglob("*") if path.is_file())
        return {str(path.relative_to(top)): " ".join(path.read_text().split()) for top, path in found}

    def is_tied(self) -> bool:
        return self.node.exec(["flota", "status"], check=False).stdout.count("implicit volume") == 2
