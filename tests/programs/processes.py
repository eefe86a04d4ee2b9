"""Starting and stopping processes, and waiting for conditions."""

import os
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from http.client import HTTPConnection, HTTPException
from pathlib import Path

REPOSITORY = Path(__file__).parents[2]
BUILT = Path(os.environ["BUILT"])
# The seconds that a server or a program may take to start.
PATIENCE = 90

Command = Sequence[str | Path]


def run(*command: str | Path, cwd: Path = REPOSITORY) -> str:
    done = subprocess.run(command, cwd=cwd, capture_output=True, text=True, timeout=5 * PATIENCE)
    assert done.returncode == 0, f"{command}: {done.stdout}{done.stderr}"
    return done.stdout


def within(seconds: float, condition: Callable[[], object]) -> bool:
    end = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > end:
            return False
        time.sleep(0.2)
    return True


@contextmanager
def repeating(action: Callable[[], object]) -> Iterator[None]:
    """Calls `action` four times a second in another thread."""
    stop = threading.Event()

    def repeat() -> None:
        while not stop.wait(0.25):
            action()

    thread = threading.Thread(target=repeat)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


def http(
    address: str, path: str, body: str | None = None, headers: Mapping[str, str] = {}, timeout: float = 5
) -> tuple[int | None, str]:
    """Returns the status and the body of a response, or None and the reason why there is none."""
    connection = HTTPConnection(address, timeout=timeout)
    try:
        connection.request("GET" if body is None else "POST", path, body, headers)
        response = connection.getresponse()
        return response.status, response.read().decode()
    except (OSError, HTTPException) as error:
        return None, repr(error)
    finally:
        connection.close()


class Process:
    """A process group whose output is appended to a file."""

    def __init__(self, command: Command, log: Path, **variables: str) -> None:
        with log.open("a") as out:
            self.child = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=out,
                env=os.environ | variables,
                start_new_session=True,
            )

    def has_ended(self) -> bool:
        return self.child.poll() is not None

    def kill(self) -> None:
        with suppress(ProcessLookupError):
            os.killpg(self.child.pid, signal.SIGKILL)
        self.child.wait()

    def stop(self) -> None:
        self.child.terminate()
        with suppress(subprocess.TimeoutExpired):
            self.child.wait(PATIENCE)
        self.kill()
