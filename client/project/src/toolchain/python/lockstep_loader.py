"""The program of the base. It imports the project, whose exports then replace its own.

The base has no WASI, so this module gives the top-level code the files and the time that `files.rs` offers. Any other
use of the outside traps, and the build starts again with componentize-py. A replacement here must therefore either
behave as the original does, or call the original.
"""

import _imp
import builtins
import contextlib
import errno
import importlib
import io
import marshal
import os
import posix
import sys
import time
import traceback
from collections.abc import Callable, Iterator
from importlib.machinery import SourceFileLoader
from types import CodeType
from typing import Any, NoReturn

# componentize-py generates these modules.
_HOST = importlib.import_module("wit_world.imports.host")
_Err = importlib.import_module("componentize_py_types").Err

_PROVIDED = ["/python", "/world", "/bundled"]
_is_loading = False


def _ask(question: str, path: Any = "") -> bytes:
    if isinstance(path, int):
        _trap()
    answer: bytes = _HOST.get(question.encode() + b" " + os.fsencode(path))
    if answer.startswith(b"="):
        return answer[1:]
    number = getattr(errno, answer.decode())
    raise OSError(number, os.strerror(number), os.fspath(path))


def _trap() -> NoReturn:
    _HOST.delete(b"")
    raise AssertionError


def _replace(owners: list[Any], name: str, replacement: Callable[..., object]) -> None:
    original = getattr(owners[0], name)

    def function(*arguments: object, **keywords: object) -> object:
        return (replacement if _is_loading else original)(*arguments, **keywords)

    for owner in owners:
        # Like a built-in function, it must not become a method when a class stores it.
        setattr(owner, name, function if isinstance(owner, type) else staticmethod(function))


def _stat(path: Any, *, dir_fd: int | None = None, follow_symlinks: bool = True) -> os.stat_result:
    question = "stat" if follow_symlinks else "lstat"
    mode, inode, size, seconds = map(int, _ask(question, path if dir_fd is None else dir_fd).split())
    times = dict.fromkeys(["st_atime_ns", "st_mtime_ns", "st_ctime_ns"], seconds * 10**9)
    return os.stat_result((mode, inode, 0, 1, 0, 0, size, seconds, seconds, seconds), times)


def _listdir(path: Any = ".") -> list[Any]:
    names = _ask("list", path).split(b"\0")[:-1]
    return names if isinstance(path, bytes) else [os.fsdecode(name) for name in names]


class _Content(io.BytesIO):
    name: object = ""
    mode = "rb"

    def writable(self) -> bool:
        return False

    def fileno(self) -> int:
        _trap()


def _open(
    file: Any,
    mode: str = "r",
    buffering: int = -1,
    encoding: str | None = None,
    errors: str | None = None,
    newline: str | None = None,
    closefd: bool = True,
    opener: object = None,
) -> object:
    if mode not in ("r", "rt", "rb") or opener or buffering == 0 or not closefd:
        _trap()
    content: Any = _Content(_ask("read", file))
    content.name = os.fspath(file)
    if mode == "rb":
        return io.BufferedReader(content)
    text = io.TextIOWrapper(io.BufferedReader(content), encoding, errors, newline)
    vars(text)["mode"] = mode
    return text


def _get_code(loader: SourceFileLoader, _name: str) -> CodeType:
    """Keeps bytecode with its source, because the time and size in a `.pyc` file can miss a quick edit."""
    source = _ask("read", loader.path)
    code: CodeType
    with contextlib.suppress(EOFError, TypeError, ValueError):
        known, code = marshal.loads(_ask("bytecode", loader.path))
        if known == source:
            return code
    code = _compile(source, loader.path, "exec", dont_inherit=True)
    _HOST.put(os.fsencode(loader.path), marshal.dumps((source, code)))
    return code


def _compile(source: Any, filename: Any, *arguments: Any, **keywords: Any) -> Any:
    """CPython opens the file of a syntax error with WASI, unless it cannot encode the name."""
    try:
        code = _COMPILE(source, "\ud800", *arguments, **keywords)
    except SyntaxError as error:
        error.filename = os.fsdecode(filename)
        raise
    if isinstance(code, CodeType):
        _imp._fix_co_filename(code, os.fsdecode(filename))
    return code


def _now() -> int:
    return int(_ask("time"))


def _load(roots: int) -> Any:
    sys.path[:] = [*_PROVIDED[:2], *(f"/{index}" for index in range(roots)), _PROVIDED[2], *_STANDARD_PATH]
    sys.path_importer_cache.clear()
    component = importlib.import_module("lockstep._component")
    for warning in component.WARNINGS:
        _ask("warn", warning.encode(errors="replace"))
    return component.WitWorld


class WitWorld:
    """The class that componentize-py looks for."""

    def backfill(self, _call: object, roots: str, _entry: object) -> None:
        """Imports the project from this number of directories."""
        global _is_loading
        _is_loading = True
        output = sys.stdout = sys.stderr = io.StringIO()
        try:
            exports = _load(int(roots))
        except BaseException as error:
            report = "".join(traceback.format_exception(type(error), error, _own(error))) + output.getvalue()[-2048:]
            raise _Err(f"\n{report}".encode(errors="replace")) from None
        _is_loading = False
        output.truncate(0)
        for name, export in vars(exports).items():
            if not name.startswith("__"):
                setattr(WitWorld, name, export)


def _own(error: BaseException) -> Any:
    """Returns the traceback from the first frame of the project on, or else all of it."""
    entries = list(_entries(error.__traceback__))
    paths = [entry.tb_frame.f_code.co_filename for entry in entries]
    own = (path.startswith("/0/") and not path.startswith("/0/lockstep/") for path in paths)
    is_syntax = isinstance(error, SyntaxError) and (error.filename or "").startswith("/")
    return next((entry for entry, is_own in zip(entries, own) if is_own), None if is_syntax else entries[0])


def _entries(entry: Any) -> Iterator[Any]:
    while entry:
        yield entry
        entry = entry.tb_next


def _copy(directory: str) -> None:
    """Copies a directory of componentize-py next to this file."""
    for parent, directories, names in os.walk(directory):
        directories[:] = [name for name in directories if name != "__pycache__"]
        os.makedirs(os.path.dirname(__file__) + parent)
        for path in (f"{parent}/{name}" for name in names):
            with open(path, "rb") as source, open(os.path.dirname(__file__) + path, "wb") as copy:
                copy.write(source.read())


# These use WASI while they load.
importlib.import_module("random")
importlib.import_module("selectors")
for _directory in _PROVIDED:
    _copy(_directory)
_STANDARD_PATH = sys.path[sys.path.index(_PROVIDED[2]) + 1 :]
_COMPILE = compile

_replace([posix, os], "stat", _stat)
_replace([posix, os], "lstat", lambda path, *, dir_fd=None: _stat(path, dir_fd=dir_fd, follow_symlinks=False))
_replace([posix, os], "listdir", _listdir)
_replace([io, builtins, sys.modules["_io"]], "open", _open)
_replace([SourceFileLoader], "get_data", lambda _, path: _ask("read", path))
_replace([SourceFileLoader], "get_code", _get_code)
_CLOCKS = {name: time.get_clock_info(name) for name in ("time", "monotonic", "perf_counter")}
_replace([time], "get_clock_info", lambda name: _CLOCKS.get(name) or _trap())
for _name in _CLOCKS:
    _replace([time], _name, lambda: _now() / 10**9)
    _replace([time], f"{_name}_ns", _now)
