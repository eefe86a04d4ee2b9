"""Runs the SDK's own code for a typical call before the build saves the memory.

CPython specializes each instruction after it has run a few times. Every block would otherwise repeat that work.
"""

from typing import Any

from ._context import Context
from ._routes import dispatch
from ._work import complete

_ROUNDS = 20


class _Host(dict[bytes, bytes]):
    put = dict.__setitem__


def _route(context: Context, name: str, count: int) -> dict[str, int]:
    context.put_json("count", context.get_json("count", 0) + count)
    context.put_json("record", {"name": name, "count": count})
    return {name: context.get_json("record")["count"]}


def warm_up() -> None:
    """Makes calls to a route and a store of its own."""
    host: Any = _Host()
    handler = dispatch(route=_route)
    for _ in range(_ROUNDS):
        complete(Context(host, 0, 0, 0, 0), lambda context: handler(context, b'{"route":{"name":"a","count":1}}'))
