"""The library of DNS providers: which of them flota has, where it is imported, and that it stays offline."""

import subprocess
import sys

import pytest

from flota.specs.errors import SpecError
from flota.specs.routing.dns_providers import DNS_PROVIDERS
from flota.specs.rules.cluster import check_cluster_spec
from flota.v1.specs_pb2 import ClusterSpec

# Prints each attempt to reach the network, and prevents it.
OFFLINE = """
import sys
def refuse(event, arguments):
    if event in ("socket.getaddrinfo", "socket.connect", "socket.sendto"):
        print("network:", arguments)
        raise OSError
sys.addaudithook(refuse)
from flota.manager.controllers.acme import client
client.provider_of("godaddy", {"credentials": {}})
"""


def output_of(program, **options):
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, **options)
    assert not done.returncode, done.stderr
    return done.stdout.split()


@pytest.mark.slow
def test_the_list_has_each_provider_whose_libraries_are_installed():
    program = """
from lexicon._private import discovery
for name in discovery.find_providers():
    if name != "auto" and not discovery.find_missing_extras(name):
        discovery.load_provider_module(name)
        print(name)
"""
    assert output_of(OFFLINE + program) == list(DNS_PROVIDERS)
    assert {"cloudflare", "hetzner", "digitalocean", "ovh", "route53", "ddns"} <= set(DNS_PROVIDERS)


@pytest.mark.slow
def test_no_list_of_suffixes_is_fetched_or_stored_and_no_metadata_service_is_asked(tmp_path):
    program = """
import boto3, tldextract
print(tldextract.extract("a.example.co.uk").suffix, boto3.Session().get_credentials())
"""
    assert output_of(OFFLINE + program, env={"HOME": str(tmp_path)}) == ["co.uk", "None"]
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
def test_the_manager_imports_none_of_the_libraries():
    program = "import sys, flota.manager.leader.leader_loops, flota.manager.control.servicer; print(*sys.modules)"
    assert not {"lexicon", "dns", "boto3", "tldextract"} & set(output_of(program))


@pytest.mark.parametrize("name", ["rfc2136", "Cloudflare", "oci", "auto"])
def test_another_provider_is_refused_with_the_list(name):
    with pytest.raises(SpecError, match=r"allowed are aliyun, .*cloudflare, .*zonomi; ddns is RFC 2136"):
        check_cluster_spec(ClusterSpec(acme={"dns_provider": name}))


def test_a_provider_excludes_a_command():
    check_cluster_spec(ClusterSpec(acme={"dns_provider": "route53"}))
    with pytest.raises(SpecError, match="add --acme-dns-command ''"):
        check_cluster_spec(ClusterSpec(acme={"dns_provider": "route53", "dns_command": "/dns"}))
