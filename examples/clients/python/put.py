"""Writes values to a key through a session, each exactly once, even while replicas fail.

python put.py HOST:PORT[,HOST:PORT...] KEY VALUE...
"""

import os
import struct
import sys
import time

import grpc
from lockstep.v1 import client_pb2 as pb
from lockstep.v1.client_pb2_grpc import ClientStub

# Repeating a request cannot fix these errors.
PERMANENT = {
    grpc.StatusCode.INVALID_ARGUMENT,
    grpc.StatusCode.FAILED_PRECONDITION,
    grpc.StatusCode.OUT_OF_RANGE,
    grpc.StatusCode.UNIMPLEMENTED,
}
PUT, WRITTEN = b"\x01", b"\x01"


class Session:
    """Executes one request at a time. After an exception, the outcome is unknown: open a new session."""

    def __init__(self, addresses: list[str]) -> None:
        self.replicas = [ClientStub(grpc.insecure_channel(address)) for address in addresses]
        self.sequence = 0
        self.id = self.call(pb.Request(open_session=pb.OpenSession(nonce=os.urandom(16)))).session_opened

    def call(self, request: pb.Request) -> pb.Response:
        """Sends the same request to one replica after another until it is answered."""
        deadline = time.monotonic() + 30
        while True:
            try:
                return self.replicas[0].Call(request, timeout=2)
            except grpc.RpcError as error:
                if error.code() in PERMANENT or time.monotonic() > deadline:
                    raise
            self.replicas.append(self.replicas.pop(0))
            time.sleep(0.1)

    def execute(self, body: bytes) -> bytes:
        self.sequence += 1
        execute = pb.Execute(session=self.id, sequence=self.sequence, acknowledged=self.sequence - 1, body=body)
        response = self.call(pb.Request(execute=execute))
        if response.WhichOneof("result") != "reply":
            raise RuntimeError(f"the request has no reply: {response}")
        return response.reply

    def close(self) -> None:
        self.call(pb.Request(close_session=pb.CloseSession(session=self.id)))


def string(data: bytes) -> bytes:
    return struct.pack("<I", len(data)) + data


def put(session: Session, key: bytes, value: bytes) -> int:
    """Writes a key and returns its new version."""
    reply = session.execute(PUT + string(key) + string(value))
    if reply[:1] != WRITTEN:
        raise RuntimeError(f"the key was not written; the reply has tag {reply[0]}")
    return struct.unpack("<Q", reply[1:])[0]


def main() -> None:
    if len(sys.argv) < 4:
        sys.exit("usage: put.py HOST:PORT[,HOST:PORT...] KEY VALUE...")
    session = Session(sys.argv[1].split(","))
    for value in sys.argv[3:]:
        print("version", put(session, os.fsencode(sys.argv[2]), os.fsencode(value)), flush=True)
    session.close()


if __name__ == "__main__":
    main()
