"""The releases. This module imports nothing, because tests/vm runs without flota's environment."""

# The commit of each release. The initial one has no feature level, and also calls itself 0.1.0.
COMMITS = {
    "0.1.0-initial": "a050446",
    "0.1.0": "8374647",
    "0.2.0": "4063426",
    "0.3.0": "04227a8",
    "0.4.0": "b2f4fab",
    "0.5.0": "80e6eb0",
    "0.6.0": "234966e",
    "0.7.0": "fc71190",
    "0.8.0": "e20f30d",
    "0.9.0": "882274b",
    "0.10.0": "666d1e6",
    "0.11.0": "8f9f95b",
    "0.12.0": "2c7af40",
}
# Only the previous release may run beside the current code. The one before it is refused.
TOO_OLD, PREVIOUS = list(COMMITS)[-2:]
