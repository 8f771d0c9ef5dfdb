"""Enum values as plain attributes, for processes that use them hundreds of thousands of times a second."""

import sys

from google.protobuf.internal.enum_type_wrapper import EnumTypeWrapper

_MESSAGES = "flota.v1."


def settle_enums() -> None:
    """Cache the enum values of all imported flota.v1 messages as attributes.

    Protobuf looks up `TaskState.TASK_STATE_RUNNING` by name at every use, which takes 5 % of a busy manager's time.
    """
    for name, module in list(sys.modules.items()):
        if name.startswith(_MESSAGES) and name.endswith("_pb2"):
            for enum in vars(module).values():
                if isinstance(enum, EnumTypeWrapper):
                    for value, number in enum.items():
                        setattr(enum, value, number)
