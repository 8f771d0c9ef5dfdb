"""Tests of the package on whole machines, under systemd-nspawn or QEMU. They need only the standard library."""
