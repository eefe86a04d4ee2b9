"""The etcdctl that the argument names, with one process for each kind of work."""

import subprocess
import sys
from collections.abc import Iterator

from common import ENDPOINTS, EVENTS, LOGIN, PASSWORD, PREFIX, repeat, report, spawn

ETCDCTL = [sys.argv[1], f"--endpoints={ENDPOINTS}", *([f"--user={LOGIN}:{PASSWORD}"] if LOGIN else [])]


def once(*arguments: str, seconds: int = 60) -> str:
    timeouts = [f"--dial-timeout={seconds}s", f"--command-timeout={seconds}s"]
    return subprocess.run([*ETCDCTL, *timeouts, *arguments], stdout=subprocess.PIPE, text=True, check=True).stdout


def follow(*arguments: str) -> Iterator[str]:
    with subprocess.Popen([*ETCDCTL, "--dial-timeout=60s", *arguments], stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout
        yield from map(str.strip, process.stdout)


def watch() -> None:
    for line in follow("watch", EVENTS):
        if line.isdigit():
            report("event", line)


def keep_lease() -> None:
    for line in follow("lease", "keep-alive", lease):
        if "keepalived" in line:
            report("renewed", 0)


def lock() -> None:
    for line in follow("lock", "--ttl=30", PREFIX + "lock"):
        report("locked", line)


lease = once("lease", "grant", "30").split()[1]
once("put", f"--lease={lease}", PREFIX + "leases/0", "")
spawn("watch", watch)
spawn("lease", keep_lease)
spawn("lock", lock)
repeat(1, lambda: bool(once("put", PREFIX + "written", "", seconds=5)))
