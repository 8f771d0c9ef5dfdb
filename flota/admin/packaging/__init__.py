"""Builds flota's Debian package from the running flota, for any architecture, without root or Debian's tools."""
