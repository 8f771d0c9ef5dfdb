"""Which containers share cached lookups of accounts and programs in an image."""

import errno
from dataclasses import replace

import pytest

from flota.worker.runtime.filesystem import mounts
from flota.worker.runtime.filesystem.image_lookups import ImageLookups
from flota.worker.runtime.security.users import Account
from tests.unit.worker.runtime.bundles import GROUP, PASSWD, container


@pytest.fixture
def root(tmp_path):
    for name, text in {"etc/passwd": PASSWD, "etc/group": GROUP, "bin/app": "#!/bin/sh\n", "bin/sh": ""}.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
        (tmp_path / name).chmod(0o755)
    return tmp_path


def test_only_replicas_share_a_cached_account(root):
    lookups, web = ImageLookups(), container(user="web")
    assert lookups.account(web, root).uid == 33
    (root / "etc/passwd").write_text(PASSWD.replace("33", "44"))
    assert lookups.account(replace(web, again=True), root).uid == 44
    assert lookups.account(replace(web, layers=("other",)), root).uid == 44
    assert lookups.account(container(user="root"), root).uid == 0
    assert 100 in lookups.account(container(user="web", groups=["users"]), root).groups
    assert lookups.account(web, root).uid == 33


@pytest.mark.parametrize(
    ("good", "mounted", "bad"),
    [
        ({"command": ["app"]}, [], {"command": ["other"]}),
        ({"command": ["app"]}, [], {"command": ["app"], "env": ["PATH=/opt"]}),
        ({"command": ["./app"], "dir": "/bin"}, [], {"command": ["./app"]}),
        ({"command": ["/opt/app"]}, ["/opt"], {"command": ["/opt/app"]}),
    ],
)
def test_a_cached_program_check_does_not_apply_to_other_specs(root, good, mounted, bad):
    lookups = ImageLookups()
    assert lookups.program_fault(container(**good), root, frozenset(mounted)) is None
    assert "is not in the image" in str(lookups.program_fault(container(**bad), root, frozenset()))


def test_a_program_is_checked_for_the_containers_user(root):
    (root / "bin/app").chmod(0o754)
    file, lookups = (root / "bin/app").stat(), ImageLookups()

    def fault(uid, gid):
        return lookups.program_fault(container(command=["app"]), root, frozenset(), Account(uid, gid, (gid,), ""))

    assert fault(file.st_uid, 4321) is None
    assert fault(4321, file.st_gid) is None
    assert "not executable for the container's user: its mode is 0754" in str(fault(4321, 4321))
    assert not fault(4321, 4321).is_certain


def test_a_file_that_could_not_be_opened_is_not_treated_as_missing(root, monkeypatch):
    def refuse(*_):
        raise OSError(errno.EMFILE, "Too many open files")

    lookups = ImageLookups()
    with monkeypatch.context() as patch:
        patch.setattr(mounts, "open_inside", refuse)
        with pytest.raises(OSError, match="Too many"):
            lookups.account(container(user="33"), root)
    assert lookups.account(container(user="33"), root).gid == 33
