"""Prepares the time zones of the libraries that a machine has loaded."""

import contextlib
import importlib
import os
import sys


def install() -> None:
    """Adds the `tzdata` of `lockstep machine build` to the search path, behind the project's own."""
    sys.path += [path for root in sys.path if os.path.isdir(path := f"{root}/lockstep_defaults")]


def preload() -> None:
    """Does the work of a first lookup, which each instance would otherwise repeat."""
    # A module of the project may have one of these names.
    with contextlib.suppress(ImportError, AttributeError):
        if pytz := sys.modules.get("pytz"):
            # The lists open the file of every zone.
            pytz.timezone("Etc/UTC")
            len(pytz.common_timezones_set)
    with contextlib.suppress(ImportError, AttributeError):
        if dateutil := sys.modules.get("dateutil"):
            importlib.import_module("dateutil.tz")
            if dateutil.__version__.startswith("2."):
                # This version parses an archive of all zones at once.
                importlib.import_module("dateutil.zoneinfo").get_zonefile_instance()
    if zoneinfo := sys.modules.get("zoneinfo"):
        for directory in sorted(
            {f"tzdata/zoneinfo/{key}".rpartition("/")[0] for key in zoneinfo.available_timezones()}
        ):
            importlib.import_module(directory.replace("/", "."))
