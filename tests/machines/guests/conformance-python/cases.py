"""The requests `{"case":{"name":...}}` of the scenarios."""

import asyncio
import contextvars
import decimal
import math
import threading
import time
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from typing import Any

from lockstep import Context, Rejection

NAN = {"prices": [1, math.nan]}
kept: dict[str, Any] = {}
lock = asyncio.Lock()
user = contextvars.ContextVar("user", default="nobody")
decimal.getcontext().prec = 4


def keep(context: Context) -> None:
    kept.update(context=context, entries=context.prefix(""))
    next(kept["entries"])
    raise Rejection("kept")


async def credit(context: Context, after: Callable[[], Awaitable[object]] = lambda: asyncio.sleep(0)) -> int:
    for _ in range(3):
        await after()
    context.emit("credit", "")
    return 1


async def fail(error: Exception) -> None:
    raise error


async def detach(work: Awaitable[object]) -> None:
    kept["task"] = asyncio.ensure_future(work)


async def start(context: Context, work: Awaitable[object], rejects: bool = False) -> None:
    context.emit("debit", "")
    await detach(work)
    if rejects:
        raise Rejection("no")


async def joined(context: Context) -> int:
    context.emit("debit", "")
    return 1 + sum(await asyncio.gather(credit(context), credit(context)))


async def count() -> AsyncIterator[int]:
    for number in range(3):
        yield await asyncio.sleep(0, number)


async def generated(_: Context) -> list[int]:
    await anext(count())
    return [number async for number in count()]


async def handled_later(_: Context) -> str:
    task = asyncio.create_task(fail(Rejection("handled")))
    await asyncio.wait([task])
    return str(task.exception())


async def callback(context: Context) -> None:
    asyncio.get_running_loop().call_soon(context.emit, "credit", "")


async def library(_: Context) -> str:
    queue: asyncio.Queue[str] = asyncio.Queue()
    sleeper = asyncio.create_task(asyncio.sleep(60))
    async with asyncio.Lock():
        results = await asyncio.gather(asyncio.wait_for(queue.get(), 5), queue.put("ok"))
    sleeper.cancel()
    return results[0]


async def group(context: Context) -> None:
    async def locked() -> None:
        async with lock:
            await credit(context)

    await asyncio.gather(locked(), locked())
    async with asyncio.timeout(5), asyncio.TaskGroup() as tasks:
        tasks.create_task(credit(context))
        tasks.create_task(fail(Rejection("no")))


async def clock(_: Context) -> int:
    await asyncio.sleep(0)
    return time.time_ns() // 1_000_000


def round_trip(context: Context) -> bool:
    values = [-0.0, 1.0, 1e21, 2**200, "\ud800", {"a": [True]}]
    context.put_json("k", values)
    return repr(context.get_json("k")) == repr(values)


def steps(context: Context) -> Iterator[None]:
    yield
    context.emit("credit", "")


class Cycle:
    def __init__(self, context: Context) -> None:
        self.itself = self
        weakref.finalize(self, context.emit, "credit", "")


async def keep_gathering(context: Context) -> None:
    kept["future"] = asyncio.gather(credit(context), fail(Rejection("no")))


def set_variables(_: Context) -> None:
    user.set("admin")
    decimal.getcontext().prec = 1
    raise Rejection("no")


def drop(_value: object) -> None:
    pass


CASES: dict[str, Callable[[Context], object]] = {
    "nan": lambda context: context.put_json("k", NAN),
    "nan reply": lambda _: NAN,
    "nan event": lambda context: context.emit_json("t", NAN),
    "keep": keep,
    "resume": lambda _: len(next(kept["entries"])),
    "reuse": lambda _: kept["context"].put("k", ""),
    "joined": joined,
    "detached": lambda context: start(context, credit(context)),
    "detached write": lambda context: detach(credit(context)),
    "detached and rejected": lambda context: start(context, credit(context), rejects=True),
    "blocked": lambda context: start(context, credit(context, asyncio.Future)),
    "blocked and rejected": lambda context: start(context, credit(context, asyncio.Future), rejects=True),
    "sleeping": lambda context: start(context, credit(context, lambda: asyncio.sleep(1))),
    "generated": generated,
    "unhandled rejection": lambda context: start(context, fail(Rejection("no"))),
    "unhandled error": lambda context: start(context, fail(ValueError("oops"))),
    "handled later": handled_later,
    "callback": callback,
    "library": library,
    "group": group,
    "clock": clock,
    "round trip": round_trip,
    "asyncio.run": lambda context: asyncio.run(start(context, credit(context))),
    "never awaited": lambda context: drop(credit(context)),
    "kept coroutine": lambda context: kept.update(coroutine=credit(context)),
    "kept generator": lambda context: kept.update(generator=steps(context)),
    "finalizer": lambda context: drop(Cycle(context)),
    "kept future": keep_gathering,
    "set variables": set_variables,
    "variables": lambda _: [user.get(), str(decimal.Decimal(1) / 3)],
    "other clocks": lambda _: [time.ctime(), time.asctime(), time.clock_gettime(time.CLOCK_REALTIME)],
    "thread": lambda _: threading.Thread().start(),
}
