"""The settings of the whole machine, on plain files."""

import os
from pathlib import Path

import pytest

from flota.admin.machine import installation
from flota.worker.host import kernel_settings
from flota.worker.runtime.machine import is_system_service

TABLE, WATCHES = "proc/sys/net/netfilter/nf_conntrack_max", "proc/sys/fs/inotify/max_user_watches"


def put(file: Path, content: object) -> Path:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(f"{content}\n")
    return file


@pytest.mark.parametrize(
    ("mebibytes", "before", "after"),
    [(967, 8192, 65536), (8192, 262144, 524288), (1 << 20, 262144, 1 << 20), (967, 500000, 500000)],
)
def test_the_connection_table_is_sized_once_its_module_is_loaded(tmp_path, monkeypatch, mebibytes, before, after):
    monkeypatch.setattr(kernel_settings, "total_memory", lambda: mebibytes << 20)
    assert kernel_settings.raise_sysctls(tmp_path) == ""
    table = put(tmp_path / TABLE, before)
    assert kernel_settings.raise_sysctls(tmp_path) == ""
    assert int(table.read_text()) == after


def test_a_lowered_limit_is_restored_even_if_another_one_fails(tmp_path):
    installation.place(Path("/usr/bin/flota"), tmp_path / "usr/lib")
    (tmp_path / TABLE).mkdir(parents=True)
    watches = put(tmp_path / WATCHES, 100)
    assert "cannot raise net.netfilter.nf_conntrack_max" in kernel_settings.raise_sysctls(tmp_path)
    assert int(watches.read_text()) == 524288


def test_the_administrators_file_replaces_that_of_the_package(tmp_path):
    installation.place(Path("/usr/bin/flota"), tmp_path / "usr/lib")
    put(tmp_path / "etc/sysctl.d/60-flota.conf", "#fs.inotify.max_user_watches=500\nnet.netfilter.nf_conntrack_max=900")
    files = [put(tmp_path / name, 100) for name in (TABLE, WATCHES)]
    kernel_settings.raise_sysctls(tmp_path)
    assert [int(file.read_text()) for file in files] == [900, 100]


def test_the_administrators_other_files_apply_in_their_order(tmp_path):
    installation.place(Path("/usr/bin/flota"), tmp_path / "usr/lib")
    put(tmp_path / "etc/sysctl.d/10-early.conf", "net.netfilter.nf_conntrack_max=900\nfs.inotify.max_user_watches=700")
    put(tmp_path / "etc/sysctl.d/90-local.conf", "-fs/inotify/max_user_watches = 500\nvm.swappiness = 200")
    (tmp_path / "etc/sysctl.d/99-sysctl.conf").symlink_to("../sysctl.conf")
    files = [put(tmp_path / name, 100) for name in (TABLE, WATCHES, "proc/sys/vm/swappiness")]
    assert kernel_settings.raise_sysctls(tmp_path) == ""
    assert [int(file.read_text()) for file in files] == [900, 500, 100]


def test_removed_modules_are_reported_only_for_a_kernel_that_uses_modules(tmp_path):
    assert kernel_settings.missing_modules(tmp_path) == ""
    put(tmp_path / "proc/modules", "veth 40960 0 - Live")
    assert "reboot the node" in kernel_settings.missing_modules(tmp_path)
    (tmp_path / "lib/modules" / os.uname().release / "kernel").mkdir(parents=True)
    assert kernel_settings.missing_modules(tmp_path) == ""


def test_a_process_outside_the_systemd_unit_is_not_the_system_service():
    assert not is_system_service()
