"""A lazy import fails only when it is used, so these tests use all of them."""

import ast
import functools
import subprocess
import sys

from tests.unit.sources import modules, package_of

LAZY_PACKAGES = {"flota.admin", "flota.cli", "flota.client", "flota.terminal"}


@functools.cache
def lazy_imports():
    """The lazy import statements of each module that has any."""
    sources = {module: file.read_text() for module, file in modules().items()}
    found = {
        module: [node for node in ast.parse(source).body if getattr(node, "is_lazy", False)]
        for module, source in sources.items()
        if "\nlazy " in source
    }
    return {module: statements for module, statements in found.items() if statements}


def test_every_lazy_import_names_something_that_exists():
    assert lazy_imports()
    for module, statements in lazy_imports().items():
        eager = "\n".join(ast.unparse(statement).removeprefix("lazy ") for statement in statements)
        exec(compile(eager, module, "exec"), {})


def test_only_the_command_line_and_the_client_import_lazily():
    """A late import would block a daemon's event loop."""
    assert set(map(package_of, lazy_imports())) == LAZY_PACKAGES


def test_lazy_imports_replace_imports_for_the_type_checker():
    files = [file for module, file in modules().items() if package_of(module) in LAZY_PACKAGES]
    assert [file for file in files if "TYPE_CHECKING" in file.read_text()] == []


def test_resolving_also_imports_what_a_lazily_imported_module_imports_lazily():
    code = """
import sys
import flota.client.connection.targets
from flota.base.lazy_imports import resolve_lazy_imports
chain = ["flota.client.connection.contexts", "flota.client.text.formatting", "difflib"]
print([name in sys.modules for name in chain])
resolve_lazy_imports()
print([name in sys.modules for name in chain])
"""
    printed = subprocess.check_output([sys.executable, "-c", code], text=True)
    assert printed == "[False, False, False]\n[True, True, True]\n"
