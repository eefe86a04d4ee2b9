"""Fails in each way that has a stack. failures-rust describes the requests."""

import asyncio
import time

import inner

from lockstep import Context, Machine


def apply(context: Context, request: bytes) -> bytes:
    return str(outer(context, request.decode().strip('"'))).encode()


def outer(context: Context, way: str) -> object:
    if way == "ctime":
        return time.ctime()
    if way == "await":
        return asyncio.run(inner.later())
    return getattr(inner, way)(context) if way else 0


machine = Machine(apply=apply, query=apply)
