"""Explains why a native extension cannot be imported."""

from collections.abc import Iterable


class NativeExtension(ModuleNotFoundError):
    """A library with a fallback in Python catches this, as it would for an extension that was not installed."""


def refuse(name: str, files: Iterable[str]) -> None:
    """Raises `NativeExtension` if a directory with these files has the module only as machine code."""
    stem = name.rpartition(".")[2] + "."
    forms = [file for file in files if file.startswith(stem) and file.endswith((".py", ".so", ".pyd"))]
    if forms and not any(file.endswith((".py", "-wasm32-wasi.so")) for file in forms):
        raise NativeExtension(
            f"{name} is a native extension ({forms[0]}). A state machine runs in WebAssembly, which cannot load code "
            "for a real processor; use a package in pure Python",
            name=name,
        )


def cause(error: BaseException | None) -> NativeExtension | None:
    """Returns the extension behind an error. Libraries such as numpy replace it with advice that does not apply."""
    while error is not None and not isinstance(error, NativeExtension):
        error = error.__context__ if isinstance(error, ImportError) else None
    return error
