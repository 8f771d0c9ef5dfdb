"""A pipe preserves order, is bounded, and can be closed from either side."""

import asyncio

import pytest

from flota.base.pipe import Pipe


async def test_items_are_read_in_order_until_the_end() -> None:
    pipe: Pipe[int] = Pipe(2)

    async def write() -> None:
        for number in range(100):
            assert await pipe.put(number)
        pipe.end()

    writing = asyncio.create_task(write())
    assert [number async for number in pipe] == list(range(100))
    await writing


async def test_the_writer_waits_while_the_pipe_is_full() -> None:
    pipe: Pipe[int] = Pipe(2)
    await pipe.put(1)
    await pipe.put(2)
    third = asyncio.create_task(pipe.put(3))
    done, _ = await asyncio.wait((third,), timeout=0)
    assert not done
    reading = aiter(pipe)
    assert await anext(reading) == 1
    assert await third


async def test_closing_the_reader_unblocks_the_writer() -> None:
    pipe: Pipe[int] = Pipe(1)
    await pipe.put(1)
    waiting = asyncio.create_task(pipe.put(2))
    closed = asyncio.create_task(pipe.wait_closed())
    await asyncio.sleep(0)
    pipe.close()
    assert not await waiting
    assert not await pipe.put(3)
    await closed


async def test_buffered_items_are_read_before_the_error() -> None:
    pipe: Pipe[int] = Pipe()
    await pipe.put(1)
    pipe.end(ValueError("broke"))
    pipe.end()
    reading = aiter(pipe)
    assert await anext(reading) == 1
    with pytest.raises(ValueError, match="broke"):
        await anext(reading)
