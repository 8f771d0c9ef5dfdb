"""A worker's volumes on disks that turn read-only or answer with I/O errors, as their machine's flags say."""

import errno
import os

from flota.worker.volumes.store import Volumes


def _fail_if(condition, number):
    if condition:
        raise OSError(number, os.strerror(number))


class FailingVolumes(Volumes):
    def __init__(self, machine):
        super().__init__(machine.disk / "volumes")
        self._machine = machine
        advance = self.branches.advance
        # A read-only disk keeps the history that it has.
        self.branches.advance = lambda *arguments: None if self.is_read_only() else advance(*arguments)

    def is_unreadable(self):
        return self._machine.disk_fault == "EIO"

    def is_read_only(self):
        return self._machine.is_read_only

    def is_system_disk_read_only(self):
        return self._machine.disk_fault == "system disk"

    def get(self, name):
        _fail_if(self.is_unreadable(), errno.EIO)
        return super().get(name)

    def _write_record(self, volume):
        _fail_if(self.is_read_only(), errno.EROFS)
        super()._write_record(volume)

    def _add_user(self, name, user):
        _fail_if(self._machine.disk_fault, errno.EROFS)
        super()._add_user(name, user)
