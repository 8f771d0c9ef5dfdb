"""NO_PROXY, as Docker's daemon reads it."""

from urllib.parse import urlsplit

import pytest

from flota.worker.images.registry.proxies import proxy_for


@pytest.mark.parametrize(
    ("entries", "direct", "proxied"),
    [
        ("10.0.0.0/8", "10.9.9.9:5000", "11.0.0.1"),
        ("a.test, 10.1.2.3/16 ,", "10.1.9.9", "10.2.0.1"),
        ("fd00::/8", "[fd00::1]:5000", "[fe00::1]"),
        ("fd00:0::1", "[fd00::1]", "[fd00::2]"),
        ("[fd00::1]:5000", "[fd00::1]:5000", "[fd00::1]"),
        ("10.0.0.1:443", "10.0.0.1", "10.0.0.1:5000"),
        ("*.corp.test", "a.b.corp.test:5000", "corp.test"),
        (".corp.test", "a.corp.test", "acorp.test"),
        ("CORP.test", "corp.test", "acorp.test"),
        ("corp.test:5000", "a.corp.test:5000", "a.corp.test"),
        ("", "localhost:5000", "registry.test"),
        ("10.0.0.0/99,:,[", "127.0.0.2", "10.0.0.1"),
    ],
)
def test_no_proxy_entries_match_ranges_addresses_domains_and_ports(entries: str, direct: str, proxied: str) -> None:
    environment = {"HTTPS_PROXY": "proxy.test:3128", "no_proxy": entries}
    assert proxy_for(urlsplit(f"https://{direct}/v2/"), environment) == ""
    assert proxy_for(urlsplit(f"https://{proxied}/v2/"), environment) == "http://proxy.test:3128"


def test_a_star_matches_all_hosts_and_upper_case_variables_take_precedence() -> None:
    url = urlsplit("https://registry.test/")
    assert proxy_for(url, {"HTTPS_PROXY": "p", "NO_PROXY": "a.test,*"}) == ""
    assert proxy_for(url, {"HTTPS_PROXY": "upper", "https_proxy": "lower"}) == "http://upper"
    assert proxy_for(url, {"HTTP_PROXY": "p"}) == ""
