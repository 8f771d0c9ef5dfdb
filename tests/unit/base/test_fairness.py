"""Properties of the fair limiter and of round-robin order."""

import asyncio
from collections import Counter

from hypothesis import given, settings
from hypothesis import strategies as st

from flota.base.fairness import FairLimiter, round_robin
from tests.simulation.virtual_time import run

# Owner, arrival, duration, and the time after which the caller gives up.
ITEM = st.tuples(st.sampled_from("abc"), st.integers(0, 5), st.integers(1, 4), st.none() | st.integers(0, 6))
repeatable = settings(deadline=None, derandomize=True, max_examples=60)


@repeatable
@given(st.lists(ITEM, max_size=25), st.integers(1, 4), st.integers(1, 4))
def test_limits_hold_and_cancellation_loses_no_slot(items, capacity, per_owner):
    limiter, held = FairLimiter(capacity, per_owner), Counter()

    async def work(owner, arrival, duration, max_seconds):
        await asyncio.sleep(arrival)
        async with asyncio.timeout(max_seconds), limiter.slot(owner):
            held[owner] += 1
            try:
                assert held.total() <= capacity
                assert held[owner] <= per_owner
                await asyncio.sleep(duration)
            finally:
                held[owner] -= 1

    async def main():
        results = await asyncio.gather(*(work(*item) for item in items), return_exceptions=True)
        assert all(result is None or isinstance(result, TimeoutError) for result in results)
        began = asyncio.get_running_loop().time()
        await asyncio.gather(*(work(f"new{number}", 0, 1, None) for number in range(capacity)))
        assert asyncio.get_running_loop().time() - began < 1.5

    run(main())


@repeatable
@given(st.lists(st.sampled_from("abc"), max_size=40), st.integers(1, 4), st.integers(0, 8))
def test_each_backlog_delays_another_owner_by_at_most_one_item(backlog, capacity, arrival):
    limiter, started = FairLimiter(capacity), []

    async def work(owner):
        async with limiter.slot(owner):
            started.append(owner)
            await asyncio.sleep(1)

    async def main():
        others = asyncio.gather(*map(work, backlog))
        await asyncio.sleep(arrival + 0.5)
        started.clear()
        await work("new")
        assert max(Counter(started[: started.index("new")]).values(), default=0) <= 1
        await others

    run(main())


@given(st.lists(st.sampled_from("abc"), max_size=30))
@repeatable
def test_round_robin_keeps_all_items_and_takes_one_of_each_owner_in_turn(owners):
    items = [(owner, owners[:index].count(owner)) for index, owner in enumerate(owners)]
    ordered = list(round_robin(items, lambda item: item[0]))
    assert sorted(ordered) == sorted(items)
    assert [turn for _, turn in ordered] == sorted(turn for _, turn in items)
