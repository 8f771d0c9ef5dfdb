"""flota.templates: Go's text/template over plain data, as Docker uses it for output and for specs.

`Template` parses (parser.py) and renders (engine.py). The package is independent of flota: the caller decides which
data and functions a template may use.
"""

from flota.templates.engine import Budget, OverBudget, Row, Strings, Template, UnknownFunction, to_json, to_text
from flota.templates.parser import TemplateError

__all__ = [
    "Budget",
    "OverBudget",
    "Row",
    "Strings",
    "Template",
    "TemplateError",
    "UnknownFunction",
    "to_json",
    "to_text",
]
