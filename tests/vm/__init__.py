"""Tests of the package on whole machines, under systemd-nspawn or QEMU.

These modules run on the host, and need only the standard library. guest/ has the scenarios that run inside a machine.
"""
