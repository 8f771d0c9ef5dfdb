"""Secrets and configs in tables and as text: the two have nearly the same columns."""

from collections.abc import Iterable

from flota.cli.arguments.filters import Filters
from flota.cli.output.pretty import Lines
from flota.client.text.formatting import labels_text, natural, since
from flota.specs.docker_api.filters import passes
from flota.specs.docker_api.swarm_filters import FILES
from flota.specs.docker_api.values import iso_time
from flota.terminal.output.tables import Column, print_rows
from flota.v1.objects_pb2 import Config, Secret

_ID, _NAME, _DRIVER = Column("ID", "ID"), Column("Name", "NAME"), Column("Driver", "DRIVER")
_TIMES = (Column("CreatedAt", "CREATED"), Column("UpdatedAt", "UPDATED"))
SECRET_COLUMNS = (_ID, _NAME, _DRIVER, *_TIMES)
CONFIG_COLUMNS = (_ID, _NAME, *_TIMES)


def print_files[T: (Secret, Config)](
    columns: tuple[Column, ...], objects: Iterable[T], wanted: Filters, form: str | None, quiet: bool
) -> None:
    """Print the secrets or configs that match the filters, sorted by name. Raises BadFlag for a bad template."""
    shown = [obj for obj in objects if passes(FILES, wanted, obj)]
    shown.sort(key=lambda obj: natural(obj.spec.annotations.name))
    rows = [_row(obj, _DRIVER in columns) for obj in shown]
    labels = [obj.spec.annotations.labels for obj in shown]
    print_rows(columns, rows, form, quiet, {"Labels": "LABELS"}, labels)


def _row(obj: Secret | Config, with_driver: bool) -> dict[str, str]:
    return {
        "ID": obj.id,
        "Name": obj.spec.annotations.name,
        **({"Driver": ""} if with_driver else {}),
        "CreatedAt": since(obj.meta.created_at),
        "UpdatedAt": since(obj.meta.updated_at),
        "Labels": labels_text(obj.spec.annotations.labels),
    }


def pretty_file(obj: Secret | Config, uses: Iterable[str] = ()) -> list[str]:
    """Format a secret or config for --pretty. A config's data comes last; a secret's data cannot be read back."""
    lines = Lines()
    lines.field("ID", obj.id)
    lines.field("Name", obj.spec.annotations.name)
    lines.mapping("Labels", obj.spec.annotations.labels, mark="- ")
    lines.some("Template driver", obj.spec.template_driver)
    lines.field("Created at", iso_time(obj.meta.created_at))
    lines.field("Updated at", iso_time(obj.meta.updated_at))
    lines.some("Used by", ", ".join(uses))
    if isinstance(obj, Config):
        lines.title("Data")
        lines.content(obj.spec.data.decode(errors="replace"))
    return list(lines)
