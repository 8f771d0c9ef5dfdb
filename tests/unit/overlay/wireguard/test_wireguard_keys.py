"""A node's WireGuard keys: rotation steps, storage, and the wg(8) configuration."""

import pytest
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from flota.overlay.desired.tunnel_keys import (
    PREFIX,
    OwnKeys,
    changes,
    configuration,
    newest,
    tunnel_address,
    tunnel_mtu,
)
from flota.v1.dispatcher_pb2 import NetworkPeer
from flota.v1.types_pb2 import TunnelKey
from tests.unit.overlay.forwarding import wanted


def test_a_rotation_announces_then_uses_the_new_key_then_drops_the_old() -> None:
    first = OwnKeys.first(1000)
    announced = first.announce(2000)
    used = announced.use()
    alone = used.forget()
    old, new = announced.keys
    assert (first.keys, first.sending) == ((old,), 1)
    # Both keys exist at once, and share no secret, port or address.
    assert old.private != new.private
    assert old.port != new.port
    assert tunnel_address("192.0.2.1", old.generation) != tunnel_address("192.0.2.1", new.generation)
    assert [keys.sending for keys in (announced, used, alone)] == [1, 2, 2]
    assert (used.keys, alone.keys) == ((old, new), (new,))
    assert (new.generation, new.made) == (2, 2000)


def test_stored_keys_round_trip() -> None:
    keys = OwnKeys.first(1000).announce(2000)
    assert OwnKeys.read(keys.write()) == keys


@pytest.mark.parametrize("text", ["", "{}", '{"keys": [], "sending": 1}', '{"keys": [{}], "sending": 1}', "[1]"])
def test_a_corrupt_key_file_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match=r"."):
        OwnKeys.read(text)


def test_only_the_public_key_is_published() -> None:
    [key] = OwnKeys.first(1000).keys
    told = key.to_message()
    assert told.public_key == X25519PrivateKey.from_private_bytes(key.private).public_key().public_bytes_raw()
    assert key.private not in told.SerializeToString()


def test_tunnel_addresses_depend_only_on_the_node_and_the_generations_parity() -> None:
    found = {tunnel_address(f"10.0.{a}.{b}", generation) for a in range(8) for b in range(250) for generation in (1, 2)}
    assert len(found) == 8 * 250 * 2
    assert all(address.startswith(PREFIX.removesuffix("::")) for address in found)
    assert tunnel_address("10.0.0.1", 1) == tunnel_address("10.0.0.1", 3)
    assert tunnel_address("2001:db8::1", 1) != tunnel_address("2001:db8::1:1", 1)


def filled(size: int, believed: int) -> int:
    """Return the size to which WireGuard pads a packet if it assumes the MTU `believed`."""
    rest = size % believed if size > believed else size
    return size - rest + min(-(-rest // 16) * 16, believed)


@pytest.mark.parametrize("underlay", [1280, 1400, 1480, 1500, 1504, 1600, 2901, 8942, 9000, 65535])
@pytest.mark.parametrize(("version", "headers"), [(4, 60), (6, 80)])
def test_no_packet_is_padded_beyond_the_underlay_mtu(underlay: int, version: int, headers: int) -> None:
    """This holds whether wireguard-go uses its device's current MTU or its initial one."""
    mtu = tunnel_mtu(underlay, version)
    assert underlay - headers - 16 < mtu <= underlay - headers
    for believed in (mtu, 1420):
        assert max(filled(size, believed) for size in range(1, mtu + 1)) <= underlay - headers


def test_a_device_knows_all_keys_of_all_nodes() -> None:
    [own] = OwnKeys.first(1000).keys
    peers = [
        ("192.0.2.2", TunnelKey(public_key=bytes(32), generation=number, port=51820 + number % 2)) for number in (4, 5)
    ]
    text = configuration(own, [*peers, ("2001:db8::1", TunnelKey(public_key=bytes(32), generation=1, port=51821))])
    assert text.count("[Peer]") == 3
    assert "Endpoint = 192.0.2.2:51820\n" in text
    assert "Endpoint = [2001:db8::1]:51821\n" in text
    for generation in (4, 5):
        assert f"AllowedIPs = {tunnel_address('192.0.2.2', generation)}/128\n" in text


def test_a_configuration_diff_omits_unchanged_peers() -> None:
    own = OwnKeys.first(0.0).newest
    one, two, three = (("192.0.2.2", TunnelKey(public_key=b"%d" % number, generation=number)) for number in (1, 2, 3))
    old, new = configuration(own, [one, two]), configuration(own, [two, three])
    added, gone = changes(old, new)
    assert added == new[new.rindex("[Peer]") :]
    assert gone == ["MQ=="]
    assert changes("", new) == (new, [])
    assert changes(new, configuration(own, [two])) == ("", ["Mw=="])


def test_packets_use_the_peers_newest_key_that_has_a_session() -> None:
    peer = NetworkPeer(task_id="t", addresses=["10.0.1.5/24"], node_id="there", vtep="192.0.2.2", ready=True)
    assert wanted([peer], "here", "192.0.2.1", keys_with_session=frozenset()).endpoints == {}
    for generation in (7, 6):
        peer.tunnel_keys.add(generation=generation, public_key=b"%d" % generation)
    found = newest(peer.tunnel_keys)
    assert found is not None
    assert found.generation == 7

    def ends(*greeted: bytes) -> set[str]:
        return set(wanted([peer], "here", "192.0.2.1", keys_with_session=frozenset(greeted)).endpoints.values())

    assert ends() == ends(b"6") == {tunnel_address("192.0.2.2", 6)}
    assert ends(b"6", b"7") == {tunnel_address("192.0.2.2", 7)}
    # The peer has dropped its old key, so the new one is used even without a session.
    del peer.tunnel_keys[1]
    assert ends() == {tunnel_address("192.0.2.2", 7)}
