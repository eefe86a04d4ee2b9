"""A job queue with visibility timeouts.

A worker takes the oldest job, which then stays invisible to others for a while. If the worker does not complete it in
time, the job returns to the queue. After three attempts it is set aside as dead. Workers watch the `ready` events.
"""

from dataclasses import dataclass

from lockstep import Context, Machine, Rejection, dispatch

ATTEMPTS_MAX = 3
VISIBILITY_MS_MAX = 3_600_000


@dataclass
class Job:
    id: int
    attempt: int
    payload: object


def enqueue(context: Context, payload: object) -> dict[str, int]:
    job = Job(context.get_json("last-id", 0) + 1, 0, payload)
    context.put_json("last-id", job.id)
    enter(context, "ready", job)
    return {"id": job.id}


def take(context: Context, visibility_ms: int) -> Job | None:
    if not 1 <= visibility_ms <= VISIBILITY_MS_MAX:
        raise Rejection(f"visibility_ms must be from 1 to {VISIBILITY_MS_MAX}")
    job = next((Job(**fields) for _, fields in context.prefix_json("ready/")), None)
    if job is not None:
        job.attempt += 1
        leave(context, "ready", job)
        enter(context, "taken", job)
        context.set_timer(key("taken", job.id), visibility_ms)
    return job


def complete(context: Context, id: int, attempt: int) -> dict[str, int]:
    """The attempt identifies the worker, so a worker that was too slow cannot complete another's job."""
    job = load(context, key("taken", id))
    if job is None or job.attempt != attempt:
        raise Rejection(f"attempt {attempt} does not hold job {id}")
    leave(context, "taken", job)
    context.cancel_timer(key("taken", id))
    context.emit_json("completed", {"id": id})
    return {"id": id}


def stats(context: Context) -> dict[str, int]:
    return {state: context.get_json(f"count/{state}", 0) for state in ("ready", "taken", "dead")}


def on_timer(context: Context, name: str) -> None:
    """A timer is named after the key of its job."""
    if job := load(context, name):
        leave(context, "taken", job)
        enter(context, "ready" if job.attempt < ATTEMPTS_MAX else "dead", job)


def enter(context: Context, state: str, job: Job) -> None:
    context.put_json(key(state, job.id), job)
    context.put_json(f"count/{state}", context.get_json(f"count/{state}", 0) + 1)
    context.emit_json(state, {"id": job.id})


def leave(context: Context, state: str, job: Job) -> None:
    context.delete(key(state, job.id))
    context.put_json(f"count/{state}", context.get_json(f"count/{state}") - 1)


def load(context: Context, job_key: str) -> Job | None:
    fields = context.get_json(job_key)
    return None if fields is None else Job(**fields)


def key(state: str, job_id: int) -> str:
    """The padding makes keys sort as their ids do."""
    return f"{state}/{job_id:016}"


machine = Machine(
    apply=dispatch(enqueue=enqueue, take=take, complete=complete),
    query=dispatch(stats=stats),
    on_timer=on_timer,
)
