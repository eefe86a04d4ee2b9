"""The program of the base. It imports the project, whose exports then replace its own.

The base has no WASI, so this module gives the top-level code what `files.rs` offers. Any other use of the outside
traps, and the build starts again with componentize-py. A replacement here must therefore either behave as the original
does, or trap.
"""

import _imp
import ast
import builtins
import errno
import functools
import importlib
import importlib.util
import io
import marshal
import os
import posix
import random
import sys
import time
import tokenize
import traceback
from collections.abc import Callable
from importlib.machinery import SourceFileLoader
from types import CodeType, TracebackType
from typing import Any, NoReturn

# componentize-py generates these modules.
_HOST = importlib.import_module("wit_world.imports.host")
_Err = importlib.import_module("componentize_py_types").Err

_PROVIDED = ["/python", "/world", "/bundled"]
_SEED = random.Random.seed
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
    mode, inode, size, seconds, rest = map(int, _ask(question, path if dir_fd is None else dir_fd).split())
    names = ["st_atime", "st_mtime", "st_ctime"]
    times = dict.fromkeys(names, seconds + rest / 10**9) | {f"{name}_ns": seconds * 10**9 + rest for name in names}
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
    # An import hook may change the code.
    if type(loader) is not SourceFileLoader or "source_to_code" in vars(SourceFileLoader):
        _trap()
    return compile_file(loader.path)


def compile_file(path: str) -> CodeType:
    """Returns the code of a module. The SDK uses this too."""
    answer = _ask("code", path)
    is_compiled, content = answer.startswith(b"b"), answer[1:]
    code: CodeType = (
        marshal.loads(content) if is_compiled else _without_file(compile, content, path, "exec", dont_inherit=True)
    )
    if not is_compiled:
        vars(_imp)["_fix_co_filename"](code, path)
        _HOST.put(os.fsencode(path), marshal.dumps(code))
    return code


def _without_file(parse: Any, source: object, filename: Any = "<unknown>", *arguments: Any, **keywords: Any) -> Any:
    """CPython opens the file of a syntax error with WASI, unless it cannot encode the name."""
    try:
        return parse(source, "\ud800", *arguments, **keywords)
    except SyntaxError as error:
        error.filename = os.fsdecode(filename)
        raise


def _seed(generator: random.Random, a: Any = None, version: int = 2) -> None:
    _SEED(generator, _urandom(32) if a is None else a, version)


def _replace_clock(name: str, question: str) -> None:
    _replace([time], name, lambda: int(_ask(question)) / 10**9)
    _replace([time], f"{name}_ns", lambda: int(_ask(question)))


def _default_to_now(name: str) -> None:
    convert = getattr(time, name)
    _replace([time], name, lambda seconds=None: convert(int(_ask("time")) // 10**9 if seconds is None else seconds))


def _urandom(size: int) -> bytes:
    return _ask("random", f"{size:d}")


def _load(roots: int) -> Any:
    sys.path[:] = [*_PROVIDED[:2], *(f"/{index}" for index in range(roots)), _PROVIDED[2], *_STANDARD_PATH]
    sys.path_importer_cache.clear()
    random.seed(_urandom(32))
    if importlib.util.find_spec("sitecustomize"):
        importlib.import_module("sitecustomize")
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
            # To suggest a keyword, `traceback` compiles variants of a wrong statement.
            _replace([builtins], "compile", functools.partial(_without_file, compile))
            report = "".join(traceback.format_exception(type(error), error, _own(error))) + output.getvalue()[-2048:]
            raise _Err(f"\n{report}".encode(errors="replace")) from None
        _is_loading = False
        output.truncate(0)
        for name, export in vars(exports).items():
            if not name.startswith("__"):
                setattr(WitWorld, name, export)


def _own(error: BaseException) -> TracebackType | None:
    """Returns the traceback from the first frame of the project on. A syntax error in a file needs no other frame."""
    entry = error.__traceback__
    while entry:
        path = entry.tb_frame.f_code.co_filename
        if path.startswith("/0/") and not path.startswith("/0/lockstep/"):
            return entry
        entry = entry.tb_next
    return None if isinstance(error, SyntaxError) and (error.filename or "").startswith("/") else error.__traceback__


def _copy(directory: str) -> None:
    """Copies a directory of componentize-py next to this file."""
    for parent, directories, names in os.walk(directory):
        directories[:] = [name for name in directories if name != "__pycache__"]
        os.makedirs(os.path.dirname(__file__) + parent)
        for path in (f"{parent}/{name}" for name in names):
            with open(path, "rb") as source, open(os.path.dirname(__file__) + path, "wb") as copy:
                copy.write(source.read())


# Like `random`, this module uses WASI while it loads.
importlib.import_module("selectors")
for _directory in _PROVIDED:
    _copy(_directory)
_STANDARD_PATH = sys.path[sys.path.index(_PROVIDED[2]) + 1 :]

_replace([posix, os], "stat", _stat)
_replace([posix, os], "lstat", lambda path, *, dir_fd=None: _stat(path, dir_fd=dir_fd, follow_symlinks=False))
_replace([posix, os], "listdir", _listdir)
_replace([io, builtins, sys.modules["_io"]], "open", _open)
_replace([tokenize], "_builtin_open", _open)
_replace([posix, os], "urandom", _urandom)
_replace([random], "_urandom", _urandom)
_replace([random.Random], "seed", _seed)
_replace([ast], "parse", functools.partial(_without_file, ast.parse))
_replace([SourceFileLoader], "get_data", lambda _, path: _ask("read", path))
_replace([SourceFileLoader], "get_code", _get_code)
_CLOCKS = {name: time.get_clock_info(name) for name in ("time", "monotonic", "perf_counter")}
_replace([time], "get_clock_info", lambda name: _CLOCKS.get(name) or _trap())
for _name in _CLOCKS:
    _replace_clock(_name, "time" if _name == "time" else "elapsed")
for _name in ("ctime", "gmtime", "localtime"):
    _default_to_now(_name)
