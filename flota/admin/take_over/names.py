"""Finds uses of the names that Compose generates for containers, such as shop-app-1. They do not resolve in flota."""

import re
from collections.abc import Iterator

from flota.admin.take_over.facts import Facts, key_of


def generated_name_warnings(facts: Facts) -> Iterator[str]:
    """Yield a warning for each place that uses such a name. It never quotes the place's text, which may be secret."""
    stack = facts.stack
    keys = sorted((key_of(spec, stack) for spec in stack.services), key=len, reverse=True)
    # Compose 1 joins the parts with underscores.
    pattern = re.compile(rf"(?<![\w-]){re.escape(stack.name)}[-_]({'|'.join(map(re.escape, keys))})[-_]\d+(?![\w-])")
    attachments = [attachment for spec in stack.services for attachment in spec.task.networks]
    attachments += [attachment for additions in stack.additions.values() for attachment in additions.networks]
    aliases = {alias for attachment in attachments for alias in attachment.aliases}
    for place, text in _texts(facts):
        for name, key in {match[0]: match[1] for match in pattern.finditer(text)}.items():
            if name not in aliases:
                yield (
                    f"{place} uses the container name {name}, which will not resolve: "
                    f"write {key}, or give that service container_name: {name}"
                )


def _texts(facts: Facts) -> Iterator[tuple[str, str]]:
    for spec in facts.stack.services:
        container = spec.task.container
        service = f"service {key_of(spec, facts.stack)}"
        for variable in container.env:
            name, _, value = variable.partition("=")
            yield f"the variable {name} of {service}", value
        yield f"the command of {service}", " ".join([*container.command, *container.args])
        yield f"the health check of {service}", " ".join(container.healthcheck.test)
        yield f"a label of {service}", " ".join([*container.labels.values(), *spec.annotations.labels.values()])
    for config in facts.stack.configs:
        yield f"config {config.annotations.name}", config.data.decode(errors="replace")
    for secret in facts.stack.secrets:
        yield f"secret {secret.annotations.name}", secret.data.decode(errors="replace")
    yield from facts.texts.items()
