import pytest

from flota.manager.ipam.addresses import Exhausted, Numbers, Subnet, Taken


def test_a_released_number_is_reused_as_late_as_possible():
    numbers = Numbers(1, 3, "number")
    numbers.free(numbers.give())
    assert [numbers.give() for _ in range(3)] == [2, 3, 1]
    numbers.free(1)
    assert numbers.give() == 1


@pytest.mark.parametrize(
    ("subnet", "options", "hosts"),
    [
        ("10.0.0.0/29", {}, [2, 3, 4, 5, 6]),
        ("10.0.0.0/31", {}, [1]),
        ("10.0.0.0/29", {"gateway": "10.0.0.6", "reserved": ["10.0.0.2", "10.0.0.6"]}, [1, 3, 4, 5]),
        ("10.0.0.0/29", {"range": "10.0.0.4/30"}, [4, 5, 6]),
    ],
)
def test_a_subnet_allocates_its_range_without_the_special_addresses(subnet, options, hosts):
    pool = Subnet(subnet, **options)
    assert [pool.give().partition("/")[0] for _ in hosts] == [f"10.0.0.{host}" for host in hosts]
    with pytest.raises(Exhausted, match=rf"in {subnet} \(all"):
        pool.give()


@pytest.mark.parametrize("address", ["10.0.0.2", "10.0.0.5"], ids=["outside the range", "inside the range"])
def test_a_requested_address_has_one_user_at_a_time(address):
    pool = Subnet("10.0.0.0/29", range="10.0.0.4/30")
    for _ in range(2):
        assert pool.take(address) == f"{address}/29"
        with pytest.raises(Taken, match="is in use"):
            pool.take(address)
        pool.free(address)


def test_the_broadcast_address_cannot_be_requested():
    with pytest.raises(Taken, match="is not one of"):
        Subnet("10.0.0.0/29").take("10.0.0.7")


def test_an_address_outside_the_range_takes_nothing_from_the_range():
    pool = Subnet("10.0.0.0/29", range="10.0.0.4/31")
    pool.take("10.0.0.2")
    assert [pool.give(), pool.give()] == ["10.0.0.4/29", "10.0.0.5/29"]
