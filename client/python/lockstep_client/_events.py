"""Event streams, which resume on another endpoint without a gap or a duplicate."""

import json
import socket
import threading
from collections.abc import Generator, Iterator
from contextlib import closing, suppress
from dataclasses import dataclass
from http.client import HTTPResponse
from typing import Any
from urllib.parse import quote

from ._endpoint import RESPONSE_BYTES_MAX, Failure, bytes_in, failure_of, read
from ._errors import UnavailableError
from ._retry import PAUSE_MAX, Attempt, Rotation

# A server sends something every 10 seconds.
SILENCE_MAX = 15.0


@dataclass(frozen=True)
class Event:
    """Something that the state machine has emitted."""

    sequence: int
    topic: str
    payload: bytes

    def json(self) -> Any:
        """Decodes the payload."""
        return json.loads(self.payload)


Message = tuple[int, Event | None]


class EventStream(Iterator[Event]):
    """Yields events in order, through outages of any length.

    It raises `RefusedError` with the code "compacted" if the service has dropped the next event, and
    `UnavailableError` if the certificate check has failed with every endpoint.
    """

    position: int
    """The sequence number up to which the stream has returned or skipped all events."""

    def __init__(self, rotation: Rotation, topic: str, after: int | None) -> None:
        self._rotation = rotation
        self._path = f"/v1/events?topic={quote(topic, safe='')}"
        self._closed = threading.Event()
        self._connect(after)

    def __next__(self) -> Event:
        while not self._closed.is_set():
            with suppress(Failure):
                for position, event in self._messages:
                    self.position = position
                    if event:
                        return event
            if not self._closed.wait(PAUSE_MAX):
                self._rotation.leave(self._endpoint)
                try:
                    self._connect(self.position)
                except UnavailableError as error:
                    if error.untrusted:
                        raise
        self._messages.close()
        raise StopIteration

    def close(self) -> None:
        """Ends the stream. Another thread may be waiting for an event."""
        self._closed.set()
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)
        # A running generator cannot be closed, but the shutdown ends it.
        with suppress(ValueError):
            self._messages.close()

    def __enter__(self) -> "EventStream":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _connect(self, after: int | None) -> None:
        path = self._path if after is None else f"{self._path}&after={after:d}"

        def start(attempt: Attempt) -> Generator[Message, None, None]:
            messages = self._receive(attempt, path)
            # The first message has only the position.
            self.position, _ = next(messages)
            return messages

        self._messages = self._rotation.retry(start, stop=self._closed)

    def _receive(self, attempt: Attempt, path: str) -> Generator[Message, None, None]:
        self._endpoint = attempt.endpoint
        with self._endpoint.connection(attempt.patience) as connection:
            self._socket = connection.socket
            with closing(connection.request("GET", path, attempt.headers())) as response:
                if response.status != 200:
                    raise failure_of(response, read(response))
                first = next_message(response)
                self._rotation.confirm(response)
                connection.deadline = None
                self._socket.settimeout(SILENCE_MAX)
                yield first
                while True:
                    yield next_message(response)


def next_message(response: HTTPResponse) -> Message:
    """Returns the next complete message with an id.

    It skips the server's last message, which is an error. The next connection gets that error again if it lasts.
    """
    position, fields = None, None
    while (line := response.readline(RESPONSE_BYTES_MAX)).endswith(b"\n"):
        if line.startswith(b"id: "):
            position, fields = int(line[4:]), None
        elif line.startswith(b"data: "):
            fields = json.loads(line[6:])
        elif line.isspace() and position is not None:
            return position, Event(position, fields["topic"], bytes_in(fields, "payload")) if fields else None
    raise ConnectionError("the stream has ended")
