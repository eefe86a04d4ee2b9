"""Checks a service with Python's gRPC library, and checks the encodings that docs/reference/client-api.md describes.

python conformance.py HOST:PORT
"""

import struct
import sys

import grpc
from google.protobuf.descriptor_pool import DescriptorPool
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import ProtoReflectionDescriptorDatabase
from lockstep.v1 import client_pb2 as pb
from lockstep.v1.client_pb2_grpc import ClientStub, KeyValueStub
from put import Session, string


def u32(number: int) -> bytes:
    return struct.pack("<I", number)


def u64(number: int) -> bytes:
    return struct.pack("<Q", number)


def check_reflection_and_health(channel: grpc.Channel) -> None:
    database = ProtoReflectionDescriptorDatabase(channel)
    pool, health = DescriptorPool(database), health_pb2_grpc.HealthStub(channel)
    services = list(database.get_services())
    assert "lockstep.v1.KeyValue" in services, services
    for name in services:
        assert pool.FindServiceByName(name).methods, name
        status = health.Check(health_pb2.HealthCheckRequest(service=name)).status
        assert status == health_pb2.HealthCheckResponse.SERVING, name


def check_gzip(channel: grpc.Channel) -> None:
    gzip, value, kv = grpc.Compression.Gzip, b"compressible " * 50_000, KeyValueStub(channel)
    kv.Put(pb.PutRequest(key=b"large", value=value), compression=gzip)
    assert kv.Get(pb.GetRequest(key=b"large"), compression=gzip).value == value
    write = pb.Request(id=7, plain=pb.Plain(body=b"\x01" + string(b"large") + string(value)))
    [frame] = ClientStub(channel).Exchange(iter([pb.ClientFrame(requests=[write])]), compression=gzip)
    assert frame.responses[0].reply == b"\x01" + u64(2), frame
    for compression in [gzip, grpc.Compression.NoCompression]:
        error = kv.Put.future(pb.PutRequest(key=b"large", value=bytes(9 << 20)), compression=compression)
        assert error.code() == grpc.StatusCode.OUT_OF_RANGE, error


def check_encodings(address: str) -> None:
    k, j, a, b = map(string, [b"e/k", b"e/j", b"a", b"b"])
    get_large = b"\x02" + string(b"large")
    operations = u32(4) + b"\x02" + j + b"\x03" + j + b"\x01" + j + a + b"\x02" + k
    exchanges = [
        (b"\x02" + k, b"\x03"),
        (b"\x04" + k + b"\x03" + a, b"\x05"),
        (b"\x01" + k + a, b"\x01" + u64(1)),
        (b"\x02" + k, b"\x02" + u64(1) + a),
        (b"\x04" + k + b"\x01" + u64(0) + b, b"\x06" + u64(1) + a),
        (b"\x04" + k + b"\x02" + a + b, b"\x01" + u64(2)),
        (
            b"\x06" + u32(1) + k + b"\x03" + operations + u32(0),
            b"\x0a\x01" + u32(4) + b"\x02" + b"\x04\x00" + b"\x01" + u64(1) + b"\x03" + u64(2) + b,
        ),
        (b"\x05" + string(b"e/") + string(b"e0") + u32(1) + b"\x00", b"\x09" + u32(1) + j + u64(1) + a + k),
        (b"\x03" + k, b"\x04"),
        (b"\x03" + k, b"\x03"),
        (pb.PutRequest(key=b"k", value=b"v").SerializeToString(), b"\x07"),
        (b"\x06" + u32(0) + u32(2) + 2 * get_large + u32(0), b"\x0b"),
    ]
    session = Session([address])
    for request, expected in exchanges:
        reply = session.execute(request)
        assert reply == expected, f"{request.hex()} got {reply.hex()}, not {expected.hex()}"
    session.close()


if __name__ == "__main__":
    with grpc.insecure_channel(sys.argv[1]) as connection:
        check_reflection_and_health(connection)
        check_gzip(connection)
    check_encodings(sys.argv[1])
