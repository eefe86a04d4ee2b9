"""The package etcd3, which uses gRPC."""

from collections.abc import Callable

import etcd3  # type: ignore[import-untyped]
from common import ENDPOINTS, EVENTS, LOGIN, PASSWORD, PREFIX, TIMEOUT, TTL, keep_leases, repeat, report, spawn


def connect() -> etcd3.Etcd3Client:
    host, port = ENDPOINTS.split(":")
    # gRPC's usual delay before it reconnects is random, and can outlast a lease.
    options = [("grpc.max_reconnect_backoff_ms", 1000)]
    client = etcd3.client(host, port, user=LOGIN or None, password=PASSWORD or None, grpc_options=options)
    # gRPC refuses call credentials in plaintext. The package also sends its token as metadata.
    client.call_credentials = client.watcher._credentials = None
    return client


def watch() -> None:
    for event in client.watch(EVENTS)[0]:
        report("event", event.value.decode())


def grant(key: str) -> Callable[[], int]:
    lease = client.lease(TTL)
    client.put(key, "", lease)
    impatient = etcd3.Lease(lease.id, TTL, hurried)
    return lambda: int(impatient.refresh()[0].TTL)


def lock() -> bool:
    waiter = client.lock("lock", ttl=600)
    waiter.key = PREFIX + "lock/0"
    report("polling", waiter.key)
    if is_locked := bool(waiter.acquire(timeout=None)):
        report("locked", waiter.key)
    return is_locked


client = connect()
hurried = connect()
hurried.timeout = TIMEOUT
spawn("watch", watch)
spawn("lock", lock)
keep_leases(grant)
repeat(1, lambda: bool(hurried.put(PREFIX + "written", "")))
