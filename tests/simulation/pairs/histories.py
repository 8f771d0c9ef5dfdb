"""Generates and parses histories: services with two kinds of storage each, and what happens to them.

    db copied+bind 1 start-first; app reads+plain 2; power db 40 +5; image app 0 +20

A service is NAME STORAGE+STORAGE REPLICAS FLAG…. A step is VERB SERVICE NUMBER +SECONDS until the next step. A fault
hits the machine of the service's latest program, and lasts NUMBER seconds. This module imports nothing from flota.
"""

from dataclasses import dataclass
from itertools import combinations_with_replacement
from random import Random

_COPIES, _LEASE = "copies=2,every=8s", "lease=8s"
_NFS = "volume-opt=type=nfs,volume-opt=device=:/export/NAME"
# The mount of each kind of storage. `implicit` is a VOLUME of the image.
KINDS = {
    "plain": "source=NAME,affinity=node",
    "slots": "source=NAME-{{.Task.Slot}}",
    "cache": "source=NAME,on-loss=empty",
    "mirrored": f"source=NAME,{_COPIES},{_LEASE}",
    "copied": f"source=NAME,{_COPIES},{_LEASE},on-loss=copy",
    "copied-slots": "source=NAME-{{.Task.Slot}}" + f",{_COPIES},{_LEASE},on-loss=copy",
    "share": f"source=NAME,{_NFS}",
    "leased-share": f"source=NAME,{_NFS},{_LEASE}",
    "device": "source=NAME,volume-opt=type=none,volume-opt=o=bind,volume-opt=device=/srv/NAME",
    "bind": "type=bind,source=/srv/NAME",
    "shared-bind": "type=bind,source=/nfs/NAME",
    "implicit": "",
    "shipped": "type=image,source=files:1,image-writable",
}
# A second service mounts the first storage of the first one.
READS, WRITES = "reads", "writes"
_SHAREABLE = ("plain", "mirrored", "copied", "share", "shared-bind")
_OF_ONE_REPLICA = {"mirrored", "copied", "leased-share"}
PAIRS = list(combinations_with_replacement(KINDS, 2))
Random(0).shuffle(PAIRS)
_BESIDE_A_FAILOVER = ("cache", "copied", "share", "bind", "shared-bind", "implicit", "shipped")
_FLAGS = {"start-first": 0.3, "lost-after": 0.15, "unasked": 0.7, "hasty": 0.15}
FAULTS = ("power", "cut", "stall", "crash", "restart", "drain", "election")
CHANGES = ("kill", "image", "rollback", "scale", "recreate", "rename", "move", "promote", "renew", "lost-after")
_VERBS = (*FAULTS, "power", "power", "cut", "drain", *CHANGES, "image", "scale")
_STEPS = 7


@dataclass(frozen=True)
class Declared:
    """A service with the flags `start-first` and `lost-after`, and two of its deploy.

    With `unasked`, no node is asked for its paths. With `hasty`, the steps begin before its first copy is made.
    """

    name: str
    kinds: tuple[str, ...]
    replicas: int
    flags: tuple[str, ...]


@dataclass(frozen=True)
class Step:
    verb: str
    service: str
    number: int
    pause: float


def parse(history):
    """Return the services and the steps."""
    services, steps = [], []
    for first, second, number, *rest in map(str.split, history.split(";")):
        if first in _VERBS:
            steps.append(Step(first, second, int(number), float(rest[0])))
        else:
            services.append(Declared(first, tuple(second.split("+")), int(number), tuple(rest)))
    return services, steps


def generate(seed):
    """Two of three seeds take the next pair of kinds. The third has a volume that fails over, and a second service."""
    rng, is_failover = Random(seed), seed % 3 == 2
    pair = PAIRS[(seed - seed // 3) % len(PAIRS)]
    kinds = ["copied", rng.choice(_BESIDE_A_FAILOVER)] if is_failover else rng.sample(pair, 2)
    services = {"db": kinds}
    if is_failover or (kinds[0] in _SHAREABLE and rng.random() < 0.7):
        services["app"] = [rng.choice([READS, READS, WRITES]), rng.choice(list(KINDS))]
    clauses = [_service(name, kinds, rng) for name, kinds in services.items()]
    steps = [_step(rng.choice(["db", *services]), rng) for _ in range(_STEPS)]
    # Every history has a loss that is long enough for a failover.
    steps[rng.randrange(_STEPS)] = f"{rng.choice(['power', 'cut'])} db 45 +{rng.choice([3, 20, 20, 50])}"
    return "; ".join([*clauses, *steps])


def _service(name, kinds, rng):
    replicas = 1 if _OF_ONE_REPLICA.intersection(kinds) else rng.choice([1, 1, 2, 3])
    flags = [flag for flag, share in _FLAGS.items() if rng.random() < share]
    return " ".join([name, "+".join(kinds), str(replicas), *flags])


def _step(service, rng):
    verb = rng.choice(_VERBS)
    number = rng.choice([2, 10, 25, 45]) if verb in FAULTS else rng.choice([0, 1, 1, 2, 3])
    return f"{verb} {service} {number} +{rng.choice([0, 1, 3, 8, 20])}"
