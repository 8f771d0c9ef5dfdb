"""Imports protobuf without its implementation in Python, which it loads although it uses the one in C.

That saves a short command a fifteenth of its time. It briefly changes the import mode of the whole process, so the
Python API, which runs in its users' processes, must not use it.
"""

import sys
from importlib import import_module


def import_protobuf() -> None:
    """Import what every generated module needs. The implementation in Python becomes a lazy import (PEP 810)."""
    mode, is_lazy = sys.get_lazy_imports(), sys.get_lazy_imports_filter()
    sys.set_lazy_imports_filter(lambda importer, name, names: names == ("python_message",))
    sys.set_lazy_imports("all")
    try:
        import_module("google.protobuf.internal.builder")
        import_module("google.protobuf.descriptor_pool")
    finally:
        sys.set_lazy_imports(mode)
        sys.set_lazy_imports_filter(is_lazy)
