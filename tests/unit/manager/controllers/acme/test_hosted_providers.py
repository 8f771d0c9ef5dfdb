"""Records with the library's providers, against mocks of the documented APIs of Route 53, Hetzner and DigitalOcean."""

import json
import re
import subprocess
import sys
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from urllib.parse import parse_qsl, unquote, urlsplit

import pytest

pytestmark = pytest.mark.slow
ZONE, NAME = "example.com", "_acme-challenge.example.com"
# Makes each change, and prints its error. All requests go to the mock, and nothing asks a resolver.
PROGRAM = """
import json, re, sys, dns.name, dns.resolver, requests
from flota.manager.controllers.acme import client, dns_zones
url, name, credentials, changes = json.load(sys.stdin)
dns.resolver.zone_for_name, request = dns.name.from_text, requests.request
requests.request = lambda method, to, **options: request(method, re.sub("https://[^/]+", url, to), **options)
provider = client.provider_of(name, {"credentials": credentials | {"AWS_ENDPOINT_URL": url, "AWS_DEFAULT_REGION": "r"}})
for change, *record in changes:
    try:
        print(getattr(provider, change)("example.com", *record) or "done")
    except dns_zones.DnsError as error:
        print(*str(error).split())
"""


class Route53:
    """A private zone precedes the public one of the same name. `values` are those of NAME, by zone."""

    name = "route53"

    def __init__(self):
        self.credentials = {
            "LEXICON_ROUTE53_AUTH_ACCESS_KEY": "AKIAKEY",
            "LEXICON_ROUTE53_AUTH_ACCESS_SECRET": "sesame",
        }
        self.values, self.is_busy = {"PRIVATE": [], "PUBLIC": []}, False

    def answer(self, method, path, query, body):
        if path.endswith("/hostedzonesbyname"):
            zones = "".join(
                f"<HostedZone><Id>/hostedzone/{zone}</Id><Name>{ZONE}.</Name>"
                f"<Config><PrivateZone>{json.dumps(zone == 'PRIVATE')}</PrivateZone></Config></HostedZone>"
                for zone in self.values
            )
            return 200, f"<Response><HostedZones>{zones}</HostedZones></Response>"
        values = self.values[path.split("/")[3]]
        if method == "GET":
            records = "".join(f'<ResourceRecord><Value>"{one}"</Value></ResourceRecord>' for one in values)
            found = f"<Name>{NAME}.</Name><Type>TXT</Type><ResourceRecords>{records}</ResourceRecords>"
            sets = f"<ResourceRecordSet>{found}</ResourceRecordSet>" if values else ""
            return 200, f"<Response><ResourceRecordSets>{sets}</ResourceRecordSets></Response>"
        if self.is_busy:
            return 403, "<ErrorResponse><Error><Code>AccessDenied</Code><Message>No</Message></Error></ErrorResponse>"
        values[:] = [] if "<Action>DELETE" in body else re.findall('<Value>"(.*?)"', body)
        return 200, "<Response/>"


class Hetzner:
    """`records` are pairs of a name within the zone and a value."""

    name = "hetzner"

    def __init__(self):
        self.credentials, self.records = {"LEXICON_HETZNER_AUTH_TOKEN": "t" * 64}, []

    def answer(self, method, path, query, body):
        if path == f"/v1/zones/{ZONE}":
            return 200, {"zone": {"id": 1}}
        if path == "/v1/zones/1/rrsets":
            values = [{"value": f'"{value}"'} for name, value in self.records if name == query.get("name")]
            sets = [{"name": query["name"], "type": "TXT", "ttl": 300, "records": values}] if values else []
            return 200, {"rrsets": sets, "meta": {"pagination": {"page": 1, "last_page": 1}}}
        if found := re.fullmatch("/v1/zones/1/rrsets/([^/]+)/TXT/actions/(add|remove)_records", path):
            record = found[1], json.loads(body)["records"][0]["value"].strip('"')
            if found[2] == "add" or record in self.records:
                (self.records.append if found[2] == "add" else self.records.remove)(record)
                return 201, {"action": {"id": 1, "status": "success"}}
        return 404, {"error": {"code": "not_found"}}


class DigitalOcean:
    name = "digitalocean"

    def __init__(self):
        self.credentials, self.records = {"LEXICON_DIGITALOCEAN_AUTH_TOKEN": "dop_v1_token"}, []

    def answer(self, method, path, query, body):
        if method == "POST":
            self.records.append((json.loads(body)["name"], json.loads(body)["data"]))
        elif method == "DELETE":
            del self.records[int(path.rpartition("/")[2])]
        records = [
            {"id": number, "type": "TXT", "name": name, "data": value, "ttl": 300}
            for number, (name, value) in enumerate(self.records)
        ]
        return 200, {"domain_records": records}


@contextmanager
def serving(api):
    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            url, body = urlsplit(self.path), self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()
            status, answer = api.answer(self.command, unquote(url.path), dict(parse_qsl(url.query)), body)
            self.send_response(status)
            self.end_headers()
            self.wfile.write((answer if isinstance(answer, str) else json.dumps(answer)).encode())

        do_POST = do_DELETE = do_GET

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        (thread := threading.Thread(target=server.serve_forever, args=(0.05,))).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
            thread.join()


def changed(api, *changes):
    with serving(api) as url:
        job = json.dumps([url, api.name, api.credentials, changes])
        done = subprocess.run([sys.executable, "-c", PROGRAM], input=job, capture_output=True, text=True, env={})
    assert not done.returncode, done.stderr
    return done.stdout.splitlines()


@pytest.mark.parametrize(
    ("setting", "zone"), [({}, "PUBLIC"), ({"LEXICON_ROUTE53_PRIVATE_ZONE": "true"}, "PRIVATE")], ids=["usual", "named"]
)
def test_route53_changes_the_public_zone_and_keeps_other_values(setting, zone):
    api = Route53()
    api.credentials |= setting
    api.values[zone].append("other")
    assert changed(api, ("add", NAME, "a"), ("add", NAME, "b"), ("remove", NAME, "a")) == ["done"] * 3
    assert api.values == {"PRIVATE": [], "PUBLIC": [], zone: ["other", "b"]}


def test_route53_reports_a_refused_removal_but_not_a_record_that_is_gone():
    api = Route53()
    api.values, api.is_busy = {"PUBLIC": ["a"]}, True
    refused, absent = changed(api, ("remove", NAME, "a"), ("remove", NAME, "b"))
    assert re.match(f"the DNS provider route53 did not remove {NAME}: .*AccessDenied", refused)
    assert absent == "done"


@pytest.mark.parametrize("kind", [Hetzner, DigitalOcean])
def test_a_record_may_be_at_the_apex_and_one_that_is_gone_counts_as_removed(kind):
    api = kind()
    changes = [("add", name, value) for name in (NAME, ZONE) for value in "ab"]
    changes += [("remove", name, "a") for name in (NAME, ZONE, NAME)]
    assert changed(api, *changes) == ["done"] * 7
    assert api.records == [("_acme-challenge", "b"), ("@", "b")]
