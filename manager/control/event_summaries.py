"""Turns a change of the store into an event for users, with the summary function of the object's kind. Pure."""

from flota.manager.store import Event, Store
from flota.manager.store.schema import KINDS
from flota.manager.store.summaries import Change
from flota.v1.store_pb2 import StoreAction, SwarmEvent

# By the word of each kind that has events: the kind that these events name.
EVENT_KINDS = {kind.word: kind.event_type or kind.word for kind in KINDS.values() if kind.summary}
_ACTIONS = {
    StoreAction.KIND_CREATE: "create",
    StoreAction.KIND_UPDATE: "update",
    StoreAction.KIND_REMOVE: "remove",
}


def summarize(event: Event, store: Store) -> SwarmEvent | None:
    """The event for a change; None if users do not see the change. `store` resolves ids to names."""
    kind = KINDS[event.word]
    if kind.summary is None:
        return None
    old = event.old if event.kind == StoreAction.KIND_UPDATE else None
    change = Change(_ACTIONS[event.kind], old, store.nodes.get, store.services.get)
    if (summary := kind.summary(event.object, change)) is None:
        return None
    action, attributes = summary
    made = SwarmEvent(
        at=event.at,
        kind=EVENT_KINDS[kind.word],
        action=action,
        id=event.object.id,
        attributes={key: value for key, value in attributes.items() if value},
    )
    made.version.index = event.index
    return made
