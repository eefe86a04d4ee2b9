"""Keeps the data files and the remaining modules of the loaded packages, and imports those modules during a call."""

import contextlib
import importlib.util
import marshal
import os
import sys
from collections.abc import Mapping, Sequence
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType

from . import _abort, _files, _native, _omissions, _stdlib
from ._context import Context

NOT_LOADED = "{} was not loaded by the build; import it at the top of machine.py"

_PROVIDED = sys.stdlib_module_names | {__package__, "wit_world", "componentize_py_async_support"}
_SOURCES = (".py", ".pyc", ".pyi", ".so", ".pyd", ".dylib", ".c", ".h", ".pyx", ".pxd")

_code: dict[str, bytes] = {}


def create(failures: Mapping[str, str]) -> list[str]:
    """Fills the bundle, and returns warnings about what it omits.

    `failures` has the reason for each module that the build has tried to import in vain.
    """
    paths = _index()
    omitted_files = _files.bundle({path for path in paths if not path.endswith(_SOURCES)})
    loaded = {vars(module).get("__file__") for module in _modules().values()}
    sources = {path for path in paths if path.endswith(".py")}
    omitted_modules = sources - loaded
    # The quick build keeps bytecode from one run to the next.
    quick = sys.modules.get("lockstep_loader")
    for path, source in _files.smallest(sources - loaded):
        omitted_modules.remove(path)
        # The file may be a template, or for another version of Python.
        with contextlib.suppress(SyntaxError, ValueError, RecursionError):
            code = quick.compile_file(path) if quick else compile(source, path, "exec", dont_inherit=True)
            _code[path] = marshal.dumps(code)

    def get_code(_context: Context, loader: SourceFileLoader, name: str) -> object:
        if loader.path in _code:
            return marshal.loads(_code[loader.path])
        if name in failures:
            raise ModuleNotFoundError(failures[name], name=name)
        # A library might catch the exception, and go on with another result than it has elsewhere.
        return _abort.here(ModuleNotFoundError(NOT_LOADED.format(name)))

    _stdlib.replace(PathFinder, "find_spec", _find_spec)
    _stdlib.replace(SourceFileLoader, "get_code", get_code)
    # A library may be a single file, which is in no package's directory.
    files = (
        vars(it).get("__file__") or "" for name, it in _modules().items() if name.partition(".")[0] not in _PROVIDED
    )
    sources.update(path for path in files if path.endswith(".py") and os.path.isfile(path))
    return [
        *_omissions.beyond_limit(omitted_files, "data files", "read"),
        *_omissions.beyond_limit(omitted_modules, "modules", "import"),
        *_omissions.unloaded_imports(sources - omitted_modules, failures),
    ]


def _modules() -> dict[str, ModuleType]:
    """Returns the loaded modules, without other registered objects and the remains of failed imports."""
    modules: dict[str, ModuleType] = {}
    for name, module in sorted(sys.modules.items()):
        if isinstance(module, ModuleType) and ("." not in name or name.rpartition(".")[0] in modules):
            modules[name] = module
    return modules


def _index() -> set[str]:
    """Indexes every directory that an import may search, and returns the files that belong into the bundle."""
    paths: set[str] = set()
    for root in sys.path:
        _files.index(root)
        if "importlib.metadata" in sys.modules:
            for name in _files.names(root):
                if name.endswith((".dist-info", ".egg-info")):
                    paths.update(path for path in _files.index(f"{root}/{name}") if not path.endswith("/RECORD"))
    for name, module in _modules().items():
        for directory in vars(module).get("__path__") or ():
            if name.partition(".")[0] in _PROVIDED:
                _files.index(directory)
            elif not _files.names(directory):
                paths.update(_files.index(directory, recursive=True))
    return paths


def _find_spec(_: Context, name: str, path: Sequence[str] | None = None, _target: object = None) -> ModuleSpec | None:
    last = name.rpartition(".")[2]
    for directory in map(os.path.normpath, sys.path if path is None else path):
        names, stem = _files.names(directory), f"{directory}/{last}"
        if "__init__.py" in _files.names(stem):
            return importlib.util.spec_from_file_location(name, f"{stem}/__init__.py")
        if f"{last}.py" in names:
            return importlib.util.spec_from_file_location(name, f"{stem}.py")
        _native.refuse(name, names)
        if _files.names(stem):
            namespace = ModuleSpec(name, None)
            namespace.submodule_search_locations = [stem]
            return namespace
        if last in names and os.path.isdir(stem):
            # The bundle lacks this package, which its loader reports.
            return importlib.util.spec_from_file_location(name, f"{stem}/__init__.py")
    return None
