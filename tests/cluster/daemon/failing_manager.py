"""The real manager with an injected defect: a Raft log entry that contains `poison` cannot be applied.

python -m tests.cluster.daemon.failing_manager
"""

import sys

from flota.manager.__main__ import main
from flota.manager.store import Store

_apply = Store.apply


def apply(self: Store, index: int, data: bytes) -> object:
    if b"poison" in data:
        raise KeyError("poison")
    return _apply(self, index, data)


if __name__ == "__main__":
    Store.apply = apply  # type: ignore[method-assign]
    sys.exit(main())
