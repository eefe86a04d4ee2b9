"""Describes what a handler may need and the component lacks. `lockstep machine build` prints that as warnings."""

import ast
import os
import re
import sys
from collections.abc import Iterable, Iterator, Mapping

from . import _files

# The most names in one warning.
_NAMES_MAX = 5
_STATEMENT = re.compile(rb"^[ \t]*(?:from[ \t]+(\w+)[\w.]*[ \t]+import\b|import[ \t]+(\w+))", re.MULTILINE)
# The calls of a handler hardly reach these parts of a library.
_TOOLS = re.compile(r"/(tests?|testing|__main__|cli|setup|conftest|scripts?)(/|\.py$)")


def _relative(path: str) -> str:
    """Returns the path of a file below the directory from which it is imported."""
    roots = [root for root in map(os.path.normpath, sys.path) if path.startswith(root + "/")]
    return path.removeprefix(max(roots, key=len, default="") + "/")


def _by_package(paths: Iterable[str]) -> dict[str, list[str]]:
    packages: dict[str, list[str]] = {}
    for path in sorted(paths):
        packages.setdefault(_relative(path).partition("/")[0].removesuffix(".py"), []).append(path)
    return packages


def _some(names: Iterable[str]) -> str:
    names = sorted(names)
    more = f" and {len(names) - _NAMES_MAX} more" if len(names) > _NAMES_MAX else ""
    return ", ".join(names[:_NAMES_MAX]) + more


def beyond_limit(paths: Iterable[str], kind: str, verb: str) -> Iterator[str]:
    """Names the data files or the modules that did not fit into the bundle."""
    for package, omitted in _by_package(path for path in paths if not _TOOLS.search(path)).items():
        yield (
            f"the component omits {kind} of {package} beyond the limit of {_files.BUNDLE_BYTES_MAX >> 20} MiB: "
            f"{_some(map(_relative, omitted))}. A handler that needs one fails; {verb} it at the top of machine.py"
        )


def unloaded_imports(sources: Iterable[str], unusable: Iterable[str]) -> Iterator[str]:
    """Names the installed modules that a library's statements may import later, and that nothing has loaded."""
    installed = {name.removesuffix(".py") for root in sys.path for name in _files.names(os.path.normpath(root))}
    omitted = installed - sys.modules.keys() - set(unusable)
    for package, paths in _by_package(path for path in sources if not _TOOLS.search(path)).items():
        names: set[str] = set()
        for path in paths:
            with open(path, "rb") as file:
                names.update((first or second).decode() for first, second in _STATEMENT.findall(file.read()))
        if missing := names & omitted:
            yield (
                f"the component omits modules that {package} can import later: {_some(missing)}. A handler that needs "
                "one fails; import it at the top of machine.py"
            )


def failed_imports(errors: Mapping[str, str]) -> Iterator[str]:
    """Names the installed packages that the project imports inside a function, and that the build could not load."""
    for name, error in sorted(errors.items()):
        if name not in sys.modules:
            yield f"the component omits {name}, so a handler that imports it fails: {error}"


def named_files(directory: str, trees: Iterable[ast.AST]) -> Iterator[str]:
    """Names the project's files that its source mentions, but that neither the bundle nor top-level code has read."""
    nodes = (node for tree in trees for node in ast.walk(tree) if isinstance(node, ast.Constant))
    texts = {
        node.value for node in nodes if isinstance(node.value, str) and re.fullmatch(r"[\w./-]{1,255}", node.value)
    }
    present = {text for text in texts if os.path.exists(f"{directory}/{text}") and text.strip("./")}
    paths = {os.path.normpath(f"{directory}/{text}") for text in present if not text.endswith(".py")}
    if omitted := [_relative(path) for path in paths if path.startswith(directory + "/") and _files.is_unread(path)]:
        yield (
            f"the component omits files that the project names: {_some(omitted)}. A handler that opens one fails; "
            "read it at the top of machine.py, or move it into a package"
        )
