"""Prints objects rather than rows: as indented JSON, as JSON on one line, as YAML, or each through a Go template."""

import json
import sys
from collections.abc import Iterable
from typing import Any

import click
lazy from ruamel.yaml import YAML

from flota.terminal.failures import BadFlag
from flota.terminal.output.screen import echo_rendered
lazy from flota.specs.docker_api.go_types import KINDS
lazy from flota.stacks.compose.writing import any_to_yaml
lazy from flota.templates import Template, TemplateError, to_json


def print_objects(objects: Iterable[Any], form: str | None, kind: str = "") -> None:
    """Print the results of `inspect`, always as a list, as Docker's `inspect` does.

    `kind` is a key of `go_types.KINDS`; a template then sees Go's types. Raises BadFlag for a bad template.
    """
    found = list(objects)
    if not form:
        click.echo(json.dumps(found, indent=4, ensure_ascii=False))
    elif form == "json":
        click.echo(to_json(found))
    elif form == "yaml":
        _print_yaml(found)
    else:
        _print_through(form, found, kind)


def print_object(obj: Any, form: str, kind: str = "") -> None:
    """Print one object as "json", as "yaml" or through a Go template. For the rest, see `print_objects`."""
    if form == "json":
        click.echo(to_json(obj))
    elif form == "yaml":
        _print_yaml(obj)
    else:
        _print_through(form, [obj], kind)


def print_data(data: Any, form: str) -> None:
    """Print data for programs, as "json" (indented) or "yaml"."""
    if form == "yaml":
        _print_yaml(data)
    else:
        click.echo(json.dumps(data, indent=2, ensure_ascii=False))


def print_compose(text: str, form: str | None) -> None:
    """Print a Compose file, which is given as YAML."""
    if form == "json":
        print_data(YAML(typ="safe").load(text), form)
    else:
        click.echo(text, nl=False)


def _print_yaml(data: Any) -> None:
    click.echo(any_to_yaml(data), nl=False)


def _print_through(form: str, objects: Iterable[Any], kind: str) -> None:
    if kind:
        objects = map(KINDS[kind], objects)
    try:
        template = Template(form)
        for obj in objects:
            text = template.render(obj)
            if kind == "config":
                _print_content(text, form)
            else:
                echo_rendered(text, form)
    except TemplateError as error:
        raise BadFlag(f"invalid --format {form!r}: {error}") from None


def _print_content(text: str, form: str) -> None:
    """Print text that may hold a config's bytes. A pipe gets them unchanged, because they may become a new config."""
    content = text.encode(errors="surrogateescape")
    if sys.stdout.isatty():
        echo_rendered(content.decode(errors="replace"), form)
    else:
        click.echo(content)
