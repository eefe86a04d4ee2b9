"""The exports of `machine.wit`. `lockstep machine build` imports this module, and saves the resulting memory."""

import importlib
import traceback
from collections.abc import Callable
from typing import Protocol, TypeVar

from . import _imports, _stdlib
from ._context import Context
from ._encoding import printable, to_bytes
from ._machine import Machine, Rejection

# componentize-py generates these modules during the build.
_host = importlib.import_module("wit_world.imports.host")
_Err = importlib.import_module("componentize_py_types").Err

_stdlib.install()
_module = importlib.import_module("machine")
if not isinstance(getattr(_module, "machine", None), Machine):
    raise TypeError("machine.py must define `machine = lockstep.Machine(...)`")
_machine: Machine = _module.machine
_imports.preload(_module)
_PROJECT = (_module.__file__ or "").removesuffix("machine.py")

_T = TypeVar("_T")


class _Call(Protocol):
    sequence: int
    time_ms: int
    seed: int
    version: int


class WitWorld:
    """The class that componentize-py looks for."""

    def apply(self, call: _Call, request: bytes) -> bytes:
        return _run(call, lambda context: to_bytes(_machine.apply(context, request)))

    def query(self, call: _Call, request: bytes) -> bytes:
        return _run(call, lambda context: to_bytes(_machine.query(context, request)))

    def on_timer(self, call: _Call, name: bytes) -> None:
        _run(call, lambda context: _machine.on_timer(context, name.decode(errors="replace")))

    def migrate(self, call: _Call) -> None:
        _run(call, _machine.migrate)


def _run(call: _Call, handler: Callable[[Context], _T]) -> _T:
    context = _stdlib.current = Context(_host, call.sequence, call.time_ms, call.seed, call.version)
    try:
        try:
            return handler(context)
        finally:
            _stdlib.OUTPUT.end_line()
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
