"""Describes the stack of a failed call for the log. The host asks for it after the instance has trapped."""

import builtins
import gc
import sys
import traceback
from collections.abc import Iterable, Iterator
from types import FrameType

from ._rejection import printable

FRAMES_MAX = 256
CAUSES_MAX = 8

failure: BaseException | None = None
"""The exception that has ended the call. After any other failure, the frames of the call are still running."""


def describe() -> bytes:
    """Returns one line for each frame in the machine's own code, from the innermost, and then for each cause."""
    # The trap may have interrupted a collection, or left an object half made.
    gc.disable()
    sys.setrecursionlimit(sys.getrecursionlimit() + 50)
    if failure is None:
        return printable("\n".join(_lines(traceback.walk_stack(sys._getframe()))))
    lines = list(_lines(raised_through(failure)))
    for cause in _causes(failure):
        lines += [f"caused by {_summary(cause)}", *_lines(raised_through(cause))]
    return printable("\n".join(lines))


def raised_through(error: BaseException) -> Iterable[tuple[FrameType, int]]:
    """Returns the frames that an exception has left, from the innermost."""
    return reversed(list(traceback.walk_tb(error.__traceback__)))


def own_frames(frames: Iterable[tuple[FrameType, int]]) -> Iterator[tuple[str, str]]:
    """Returns the function and the location of each frame in the machine's own code."""
    project = (sys.modules["machine"].__file__ or "").removesuffix("machine.py")
    sdk = f"{project}lockstep/"
    for frame, line in frames:
        path = frame.f_code.co_filename
        if path.startswith(project) and not path.startswith(sdk):
            yield frame.f_code.co_qualname, path.removeprefix(project) + (f":{line}" if line else "")


def _lines(frames: Iterable[tuple[FrameType, int]]) -> Iterator[str]:
    for index, (function, location) in enumerate(own_frames(frames)):
        if index == FRAMES_MAX:
            yield "…"
            return
        yield f"{function} ({location})"


def _causes(error: BaseException) -> list[BaseException]:
    """Returns the members of a group, and the exceptions that Python would print before this one."""
    found = [error]
    for effect in found:
        direct = effect.__cause__ if effect.__suppress_context__ else effect.__context__
        for cause in (*(effect.exceptions if isinstance(effect, builtins.BaseExceptionGroup) else ()), direct):
            if cause is not None and len(found) <= CAUSES_MAX and all(cause is not known for known in found):
                found.append(cause)
    return found[1:]


def _summary(error: BaseException) -> str:
    try:
        return f"{type(error).__name__}: {error}".partition("\n")[0]
    except Exception:
        return type(error).__name__
