"""The versions of Docker's API that flota speaks: as a server, and as a client in `flota migrate`."""

OLDEST, NEWEST = (1, 24), (1, 56)
