"""Validation of log drivers, shared by managers, workers and Compose files."""

import pytest

from flota.specs.logs.log_drivers import Address, LogDriverError, check, facility, fluentd_address, syslog_address
from flota.v1.types_pb2 import Driver


@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("syslog", {}),
        (
            "syslog",
            {"syslog-address": "tcp+tls://logs:6514", "syslog-facility": "local3"},
        ),
        ("syslog", {"syslog-address": "unix:///dev/log", "tag": "{{.ImageName}}/{{.Name}}/{{.ID}}"}),
        ("gelf", {"gelf-address": "udp://10.0.0.9:12201", "gelf-compression-type": "none", "labels": "a,b"}),
        ("fluentd", {"fluentd-address": "logs", "fluentd-async": "true", "mode": "non-blocking"}),
        ("loki", {"loki-url": "https://u:p@loki/loki/api/v1/push", "loki-external-labels": "job=a,name={{.Name}}"}),
        ("none", {"whatever": "x"}),
        ("", {"max-size": "5m"}),
    ],
)
def test_dockers_drivers_and_options_are_accepted(name: str, options: dict[str, str]) -> None:
    check(Driver(name=name, options=options))


@pytest.mark.parametrize(
    ("name", "options", "option", "said"),
    [
        (
            "splunk",
            {},
            "",
            "unknown log driver 'splunk': nodes have json-file, local, journald, syslog, gelf",
        ),
        ("syslog", {"syslog-adress": "x"}, "syslog-adress", "unknown option 'syslog-adress' of log driver syslog"),
        (
            "syslog",
            {"syslog-address": "logs:514"},
            "syslog-address",
            "invalid syslog-address 'logs:514': udp://, tcp://",
        ),
        ("syslog", {"syslog-address": "tcp://logs:x"}, "syslog-address", "invalid syslog-address"),
        ("syslog", {"syslog-format": "rfc1"}, "syslog-format", "invalid syslog-format 'rfc1': one of rfc3164"),
        ("syslog", {"syslog-facility": "24"}, "syslog-facility", "invalid syslog-facility '24': one of kern, user"),
        ("gelf", {}, "gelf-address", "invalid gelf-address '': udp://, tcp:// and HOST:PORT are needed"),
        ("gelf", {"gelf-address": "udp://logs"}, "gelf-address", "invalid gelf-address 'udp://logs'"),
        (
            "gelf",
            {"gelf-address": "tcp://logs:1", "gelf-compression-type": "gzip"},
            "gelf-compression-type",
            "gelf-compression-type is for udp:// only",
        ),
        (
            "gelf",
            {"gelf-address": "udp://h:1", "tag": "{{.Nme}}"},
            "tag",
            "invalid tag '{{.Nme}}': {{.Nme}} is none",
        ),
        ("loki", {}, "loki-url", "invalid loki-url '': such as http://HOST:3100/loki/api/v1/push is needed"),
        (
            "loki",
            {"loki-url": "http://h", "loki-external-labels": "a"},
            "loki-external-labels",
            "invalid loki-extern",
        ),
        ("loki", {"loki-url": "http://h", "loki-pipeline-stages": "x"}, "loki-pipeline-stages", "unknown option"),
        ("json-file", {"labels-regex": "("}, "labels-regex", "invalid labels-regex '(' of the log:"),
    ],
)
def test_invalid_drivers_and_options_are_refused(name: str, options: dict[str, str], option: str, said: str) -> None:
    with pytest.raises(LogDriverError) as refused:
        check(Driver(name=name, options=options))
    assert str(refused.value).startswith(said)
    assert refused.value.option == option


def test_collector_addresses_and_facilities_are_parsed_with_defaults() -> None:
    assert syslog_address({}) == Address("unixgram", path="/dev/log")
    assert syslog_address({"syslog-address": "udp://[::1]"}) == Address("udp", "::1", 514)
    assert fluentd_address({}) == Address("tcp", "127.0.0.1", 24224)
    assert fluentd_address({"fluentd-address": "logs:1"}) == Address("tcp", "logs", 1)
    assert (facility({}), facility({"syslog-facility": "local7"}), facility({"syslog-facility": "2"})) == (3, 23, 2)
