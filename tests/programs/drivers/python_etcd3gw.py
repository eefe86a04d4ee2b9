"""The package etcd3gw, which uses the JSON gateway. It has no calls of its own for logins and waiting locks."""

from base64 import b64encode
from collections.abc import Callable

from common import ENDPOINTS, EVENTS, LOGIN, PASSWORD, PREFIX, TIMEOUT, TTL, keep_leases, repeat, report, spawn
from etcd3gw.client import Etcd3Client
from etcd3gw.lease import Lease


def watch() -> None:
    for event in client.watch(EVENTS)[0]:
        report("event", int(event["kv"]["value"]))


def grant(key: str) -> Callable[[], int]:
    lease = client.lease(TTL)
    client.put(key, "", lease)
    return Lease(lease.id, hurried).refresh


def lock() -> bool:
    request = {"name": b64encode(f"{PREFIX}lock".encode()).decode(), "lease": client.lease(600).id}
    report("locked", client.post(client.get_url("/lock/lock"), json=request)["key"])
    return True


host, port = ENDPOINTS.split(":")
client = Etcd3Client(host, int(port))
hurried = Etcd3Client(host, int(port), timeout=TIMEOUT, session=client.session)
if LOGIN:
    answer = client.post(client.get_url("/auth/authenticate"), json={"name": LOGIN, "password": PASSWORD})
    client.session.headers["Authorization"] = answer["token"]
spawn("watch", watch)
spawn("lock", lock)
keep_leases(grant)
repeat(1, lambda: hurried.put(PREFIX + "written", ""))
