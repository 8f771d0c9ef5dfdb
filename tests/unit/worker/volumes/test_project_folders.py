"""Only a folder that the node has created, and that has no files yet, is given to a container's user."""

import os

import pytest

from flota.worker.volumes.project_folders import ProjectFolders

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")


@pytest.mark.parametrize(
    ("history", "owner"),
    [("new", 1000), ("root wrote nothing", 1000), ("has a subfolder", 1000), ("existed", 0), ("has files", 0),
     ("replaced", 0), ("link", 0), ("given", 7)],
)  # fmt: skip
def test_the_owner_of_a_folder_after_a_writer_has_started(tmp_path, history, owner):
    folders, path = ProjectFolders(tmp_path / "volumes"), tmp_path / "shop/data"
    if history == "existed":
        path.mkdir(parents=True)
    folders.create(str(path))
    match history:
        case "root wrote nothing":
            folders.give(str(path), 0, 0)
        case "has a subfolder":
            folders.create(str(path / "db"))
        case "has files":
            (path / "rows").touch()
        case "replaced":
            path.rename(tmp_path / "former")
            path.mkdir()
        case "link":
            path.symlink_to(path.rename(tmp_path / "former"))
        case "given":
            folders.give(str(path), 7, 7)
    folders.give(str(path), 1000, 1000)
    assert (path.stat().st_uid, path.parent.stat().st_uid) == (owner, 0)


def test_nothing_is_created_behind_a_dangling_link(tmp_path):
    (tmp_path / "disk").symlink_to(tmp_path / "unmounted")
    with pytest.raises(FileExistsError):
        ProjectFolders(tmp_path / "volumes").create(str(tmp_path / "disk/data"))
    assert not (tmp_path / "unmounted").exists()
