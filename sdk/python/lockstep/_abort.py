"""Fails a component's call in a way that the machine cannot catch."""

import importlib
import sys
import traceback
from collections.abc import Iterable
from types import FrameType
from typing import NoReturn

from ._encoding import printable

# componentize-py generates this module during the build.
HOST = importlib.import_module("wit_world.imports.host")


def after(error: BaseException) -> NoReturn:
    """Reports an exception that a handler has raised."""
    _abort(error, reversed(list(traceback.walk_tb(error.__traceback__))))


def here(error: BaseException) -> NoReturn:
    """Reports an exception instead of raising it."""
    _abort(error, traceback.walk_stack(sys._getframe()))


def _abort(error: BaseException, frames: Iterable[tuple[FrameType, int]]) -> NoReturn:
    HOST.abort(printable(f"{type(error).__name__}: {error}{_location(frames)}"))
    raise error


def _location(frames: Iterable[tuple[FrameType, int]]) -> str:
    """Describes the first frame in the machine's own code."""
    project = (sys.modules["machine"].__file__ or "").removesuffix("machine.py")
    for frame, line in frames:
        path = frame.f_code.co_filename
        if path.startswith(project) and not path.startswith(f"{project}lockstep/"):
            return f" ({path.removeprefix(project)}:{line})"
    return ""
