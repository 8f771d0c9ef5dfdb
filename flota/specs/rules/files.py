"""Validation of secrets and configs: name, labels, size and template driver."""

from flota.specs.errors import SpecError, within
from flota.specs.rules.names import check_annotations, check_object_name, check_template_driver
from flota.v1.specs_pb2 import ConfigSpec, SecretSpec

# Exclusive size limits in bytes, as in SwarmKit.
TOO_LARGE = {"secret": 500 << 10, "config": 1000 << 10}
# Characters of a generated secret.
MIN_GENERATED, DEFAULT_GENERATED, MAX_GENERATED = 8, 32, 1024


def check_file_spec(word: str, spec: SecretSpec | ConfigSpec) -> None:
    """Validate a secret or config. `word` is "secret" or "config". Raises SpecError."""
    check_file_head(word, spec)
    if isinstance(spec, SecretSpec) and spec.generate_length:
        field, length = f"length of generated secret {spec.annotations.name!r}", spec.generate_length
        if spec.data:
            raise SpecError.of("generate_length", field, length, "a secret with content is not generated")
        if not MIN_GENERATED <= length <= MAX_GENERATED:
            raise SpecError.of("generate_length", field, length, f"{MIN_GENERATED} to {MAX_GENERATED} are allowed")
    elif not 0 < len(spec.data) < TOO_LARGE[word]:
        raise SpecError(
            "data",
            f"invalid size of {word} {spec.annotations.name!r}: it has {len(spec.data):,} bytes, "
            f"1 to {TOO_LARGE[word] - 1:,} are allowed",
            len(spec.data),
            f"a {word} has 1 to {TOO_LARGE[word] - 1:,} bytes",
        )


def check_file_head(word: str, spec: SecretSpec | ConfigSpec) -> None:
    """Validate everything except the content."""
    with within("annotations", "name"):
        check_object_name(word, spec.annotations.name)
    check_annotations(spec.annotations)
    with within("template_driver"):
        check_template_driver(word, spec.template_driver)
