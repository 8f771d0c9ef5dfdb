"""The one path for changes to services, networks, secrets and configs, for RPC handlers and for loops that write.

    with operations.begin(caller) as op:
        warnings = await op.pin_images([spec])
        await op.commit(lambda tx: services.create_service(tx, op, spec))

The functions of `services`, `networks` and `files` validate a spec, resolve its references, and check the caller's
rights and the image policy on the result, inside the transaction that also carries the audit record. The
orchestrator writes the state of an update itself; `rollbacks` checks and records the rollback of a failed one.
"""

from flota.manager.operations.operation import Operation, Operations

__all__ = ["Operation", "Operations"]
