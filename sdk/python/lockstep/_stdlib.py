"""Makes the standard library follow the current call.

A component has no clock, files or standard output. Without these replacements, their use would trap without a message.
"""

import builtins
import datetime
import gc
import io
import linecache
import os
import random
import sys
import time
from collections.abc import Callable
from typing import Any, NoReturn, TextIO

from ._context import Context
from ._random import SplitMix

current: Context | None = None
"""The context of the current call. It is `None` while the build runs the machine's top-level code."""


class Output(io.TextIOBase):
    """Sends complete lines to the log."""

    def __init__(self, during_build: TextIO) -> None:
        self._during_build = during_build
        self._pending = ""

    def write(self, text: str) -> int:
        if current is None:
            self._during_build.write(text)
            self._during_build.flush()
        else:
            lines, newline, self._pending = (self._pending + text).rpartition("\n")
            if newline:
                current.log(lines)
        return len(text)

    def end_line(self) -> None:
        """Logs a line that lacks its newline."""
        if self._pending:
            self.write("\n")


OUTPUT = Output(sys.stderr)


def install() -> None:
    """Installs the replacements. They must be in place before the machine imports the names."""
    sys.stdout = sys.stderr = OUTPUT
    _install_clock()
    _install_random()
    _replace(time, "sleep", _unavailable(RuntimeError, "sleep; call context.set_timer instead"))
    no_files = _unavailable(OSError, "use files in a handler; read them at the top level of a module")
    for module, name in [(builtins, "open"), (io, "open"), (os, "open"), (os, "stat"), (os, "listdir")]:
        _replace(module, name, no_files)
    # The traceback and warnings modules would read source files.
    _replace(linecache, "updatecache", lambda *_: [])
    _replace(linecache, "checkcache", lambda *_: None)


def _replace(owner: object, name: str, replacement: Callable[..., object]) -> None:
    """Calls `replacement` with the context during a call, and the original function during the build."""
    original = getattr(owner, name)

    def function(*arguments: object, **keywords: object) -> object:
        return original(*arguments, **keywords) if current is None else replacement(current, *arguments, **keywords)

    setattr(owner, name, function)


def _unavailable(kind: type[Exception], action: str) -> Callable[..., NoReturn]:
    def fail(*_arguments: object, **_keywords: object) -> NoReturn:
        raise kind(f"a state machine cannot {action}")

    return fail


def _install_clock() -> None:
    for name in ["time", "monotonic", "perf_counter", "process_time"]:
        _replace(time, name, lambda context: context.time_ms / 1000)
        _replace(time, f"{name}_ns", lambda context: context.time_ms * 1_000_000)
    gmtime, strftime = time.gmtime, time.strftime
    for name in ["gmtime", "localtime"]:
        _replace(time, name, lambda _, seconds=None: gmtime(time.time() if seconds is None else seconds))
    _replace(time, "strftime", lambda _, pattern, moment=None: strftime(pattern, moment or time.gmtime()))
    _set_class_method(datetime.datetime, "now", lambda cls, tz=None: cls.fromtimestamp(time.time(), tz))
    _set_class_method(datetime.datetime, "utcnow", lambda cls: cls.now(datetime.timezone.utc).replace(tzinfo=None))
    _set_class_method(datetime.date, "today", lambda cls: cls.fromtimestamp(time.time()))


def _set_class_method(builtin: type, name: str, function: Callable[..., object]) -> None:
    """Changes an immutable type through its dictionary. A subclass in its place would break `isinstance`."""
    gc.get_referents(builtin.__dict__)[0][name] = classmethod(function)
    sys._clear_internal_caches()


def _install_random() -> None:
    def delegate(name: str) -> Callable[..., object]:
        return lambda context, *arguments, **keywords: getattr(context.random, name)(*arguments, **keywords)

    for name in random.__all__:
        if hasattr(SplitMix, name):
            _replace(random, name, delegate(name))
    _replace(os, "urandom", lambda context, size: context.random.randbytes(size))
    _replace(random, "_urandom", _unavailable(RuntimeError, "generate secrets; pass them in a request"))
    seed = random.Random.seed

    def seed_from_context(_: Context, generator: random.Random, a: Any = None, version: int = 2) -> None:
        seed(generator, random.getrandbits(64) if a is None else a, version)

    _replace(random.Random, "seed", seed_from_context)
