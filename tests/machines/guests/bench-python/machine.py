"""The benchmark's guest. bench-rust describes its requests."""

from lockstep import Context, Machine, Rejection


def apply(context: Context, request: bytes) -> bytes:
    if len(request) < 8:
        raise Rejection("the request has no key")
    key = request[:8]
    count = (int.from_bytes((context.get(key) or b"")[:8], "little") + 1).to_bytes(8, "little")
    context.put(key, count + request[8:])
    return count


machine = Machine(apply=apply, query=lambda context, key: context.get(key) or b"")
