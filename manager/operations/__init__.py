"""The one path for changes to services, networks, secrets and configs, for RPC handlers and for loops that write.

    with operations.begin(caller) as op:
        warnings = await op.pin_images([spec])
        await op.commit(lambda tx: services.create_service(tx, op, spec))

These functions validate a spec and resolve its references. They then check the caller's rights; for services,
`admission/admission.py` lists all rules. All of this happens in the transaction that carries the audit record.
The orchestrator writes an update's state itself; `rollbacks` checks and records the rollback of a failed update.
"""

from flota.manager.operations.operation import Operation, Operations

__all__ = ["Operation", "Operations"]
