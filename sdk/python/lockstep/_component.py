"""The exports of `machine.wit`. `lockstep machine build` imports this module, and saves the resulting memory."""

import gc
import importlib
import traceback
from collections.abc import Callable
from typing import Any, Protocol

from . import _imports, _stdlib, _work
from ._context import Context
from ._encoding import printable, to_bytes
from ._machine import Machine, Rejection

# componentize-py generates these modules during the build.
_host = importlib.import_module("wit_world.imports.host")
_Err = importlib.import_module("componentize_py_types").Err

_stdlib.install()
_work.install()
_module = importlib.import_module("machine")
if not isinstance(getattr(_module, "machine", None), Machine):
    raise TypeError("machine.py must define `machine = lockstep.Machine(...)`")
_machine: Machine = _module.machine
_imports.preload(_module)
_PROJECT = (_module.__file__ or "").removesuffix("machine.py")
# The first call of each instance would otherwise pay for this.
gc.collect()
gc.freeze()


class _Call(Protocol):
    sequence: int
    time_ms: int
    seed: int
    version: int


class WitWorld:
    """The class that componentize-py looks for."""

    def apply(self, call: _Call, request: bytes) -> bytes:
        return _run(call, lambda context: _machine.apply(context, request), to_bytes)

    def query(self, call: _Call, request: bytes) -> bytes:
        return _run(call, lambda context: _machine.query(context, request), to_bytes)

    def on_timer(self, call: _Call, name: bytes) -> None:
        _run(call, lambda context: _machine.on_timer(context, name.decode(errors="replace")))

    def migrate(self, call: _Call) -> None:
        _run(call, _machine.migrate)


def _run(call: _Call, handler: Callable[[Context], object], encode: Callable[[Any], bytes] = lambda _: b"") -> bytes:
    try:
        return encode(_work.complete(Context(_host, call.sequence, call.time_ms, call.seed, call.version), handler))
    except Rejection as rejection:
        raise _Err(rejection.detail) from None
    except BaseException as error:
        _host.abort(printable(f"{type(error).__name__}: {error}{_location(error)}"))
        raise


def _location(error: BaseException) -> str:
    """Describes the innermost frame in the machine's own code."""
    location = ""
    for frame, line in traceback.walk_tb(error.__traceback__):
        path = frame.f_code.co_filename
        if path.startswith(_PROJECT) and not path.startswith(f"{_PROJECT}lockstep/"):
            location = f" ({path.removeprefix(_PROJECT)}:{line})"
    return location
