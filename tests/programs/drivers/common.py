"""What the drivers in Python share."""

import os
import sys
import threading
import time
from collections.abc import Callable

ENDPOINTS, EVENTS, PREFIX, LOGIN, PASSWORD = (
    os.environ[name] for name in ["ENDPOINTS", "EVENTS", "PREFIX", "LOGIN", "PASSWORD"]
)
# An application that renews leases itself does so with this TTL and period, and does not retry. There is one lease for
# each second of the period, so that a fault meets every phase.
TTL, PERIOD = 10, 7
TIMEOUT = 2


def report(*words: object) -> None:
    os.write(sys.stdout.fileno(), f"report: {' '.join(' '.join(map(str, words)).split())}\n".encode())


def spawn(name: str, work: Callable[[], bool | None]) -> None:
    """Runs work in a thread, and reports its end unless it returns True."""

    def run() -> None:
        try:
            if not work():
                report("ended", name, "without an error")
        except Exception as error:
            report("ended", name, repr(error))

    threading.Thread(target=run).start()


def repeat(seconds: int, action: Callable[[], bool | None]) -> None:
    """Calls an action at a fixed rate, whatever it raises, until it returns False."""
    start = time.monotonic()
    while True:
        try:
            if action() is False:
                return
        except Exception as error:
            report("error", repr(error))
        time.sleep(seconds - (time.monotonic() - start) % seconds)


def keep_leases(grant: Callable[[str], Callable[[], int]]) -> None:
    """`grant` attaches a key to a new lease, and returns the call that renews it and returns the TTL."""

    def keep(number: int, refresh: Callable[[], int]) -> None:
        def renew() -> bool:
            if is_alive := refresh() > 0:
                report("renewed", number)
            return is_alive

        spawn("lease", lambda: repeat(PERIOD, renew))

    for number in range(PERIOD):
        keep(number, grant(f"{PREFIX}leases/{number}"))
        time.sleep(1)
