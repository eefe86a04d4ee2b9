"""The functions that fail."""

import asyncio
import os

from lockstep import Context


def fail(_context: Context) -> None:
    raise ValueError("oops")


def chain(context: Context) -> None:
    try:
        fail(context)
    except ValueError as error:
        raise RuntimeError("wrapped") from error


def spin(_context: Context) -> None:
    while True: pass  # fmt: skip # noqa: E701


def key(context: Context) -> None:
    context.put(bytes(1 << 20), b"")


def read(context: Context) -> None:
    context.put("large", bytes(1 << 19))
    while context.get("large"): pass  # fmt: skip # noqa: E701


def grow(_context: Context) -> int:
    return len(bytearray(1 << 30))


def recurse(context: Context) -> None:
    recurse(context)


def allocate(_context: Context) -> int:
    return len([str(number) * 50 for number in range(1 << 30)])


def system(_context: Context) -> object:
    return os.times()


async def later() -> None:
    await asyncio.sleep(0)
    raise ValueError("oops")
