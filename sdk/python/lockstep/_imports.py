"""Loads at build time the modules that would otherwise be imported during a call, when there are no files."""

import ast
import contextlib
import importlib
import importlib.machinery
import importlib.util
import os
import sys
from collections.abc import Iterator
from types import ModuleType

from . import _stdlib

# The standard library imports these modules on first use.
_IMPLICIT = [
    "_strptime",
    "encodings.ascii",
    "encodings.latin_1",
    "encodings.unicode_escape",
    "encodings.utf_8_sig",
    "encodings.utf_16",
    "encodings.utf_16_be",
    "encodings.utf_16_le",
    "heapq",
    "unicodedata",
    "warnings",
]


def preload(machine: ModuleType) -> None:
    """Imports every module that an import statement in the machine's directory names, even inside a function."""
    directory = os.path.dirname(machine.__file__ or "")
    for name in _IMPLICIT:
        importlib.import_module(name)
    visited: set[ModuleType] = set()
    while pending := [module for module in _own_modules(directory) if module not in visited]:
        visited.update(pending)
        for name in [name for module in pending for name in _imported_names(module)]:
            # The statement may be for another platform, or name an attribute instead of a module.
            with contextlib.suppress(Exception):
                importlib.import_module(name)
    sys.meta_path.insert(sys.meta_path.index(importlib.machinery.PathFinder), _NoFiles())


def _own_modules(directory: str) -> Iterator[ModuleType]:
    for name, module in list(sys.modules.items()):
        path = getattr(module, "__file__", None) or ""
        if path.startswith(directory + "/") and path.endswith(".py") and name.partition(".")[0] != __package__:
            yield module


def _imported_names(module: ModuleType) -> Iterator[str]:
    with open(module.__file__ or "", "rb") as source:
        tree = ast.parse(source.read())
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and (module.__package__ or not node.level):
            parent = importlib.util.resolve_name("." * node.level + (node.module or ""), module.__package__)
            yield from (f"{parent}.{alias.name}" for alias in node.names)


class _NoFiles:
    """Ends a search for a module before it reaches the file system."""

    def find_spec(self, name: str, _path: object = None, _target: object = None) -> None:
        if _stdlib.current is not None:
            raise ModuleNotFoundError(f"{name} was not loaded by the build; import it at the top of machine.py")
