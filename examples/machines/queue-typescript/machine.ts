/**
 * A job queue with visibility timeouts.
 *
 * A worker takes the oldest job, which then stays invisible to others for a while. If the worker does not complete it in
 * time, the job returns to the queue. After three attempts it is set aside as dead. Workers watch the `ready` events.
 */

import { type Context, dispatch, type Machine, Rejection, route, t } from "./lockstep/index.ts";

const ATTEMPTS_MAX = 3;
const VISIBILITY_MS_MAX = 3_600_000;

type State = "ready" | "taken" | "dead";

interface Job {
  id: number;
  attempt: number;
  payload: unknown;
}

const enqueue = route({ payload: t.json }, (context, { payload }) => {
  const id = (context.getJson<number>("last-id") ?? 0) + 1;
  context.putJson("last-id", id);
  enter(context, "ready", { id, attempt: 0, payload });
  return { id };
});

const take = route({ visibility_ms: t.integer }, (context, { visibility_ms }) => {
  if (visibility_ms < 1 || visibility_ms > VISIBILITY_MS_MAX) {
    throw new Rejection(`visibility_ms must be from 1 to ${VISIBILITY_MS_MAX}`);
  }
  const [oldest] = context.prefixJson<Job>("ready/");
  if (!oldest) return null;
  const [, job] = oldest;
  job.attempt++;
  leave(context, "ready", job);
  enter(context, "taken", job);
  context.setTimer(key("taken", job.id), visibility_ms);
  return job;
});

/** The attempt identifies the worker, so a worker that was too slow cannot complete another's job. */
const complete = route({ id: t.integer, attempt: t.integer }, (context, { id, attempt }) => {
  const job = context.getJson<Job>(key("taken", id));
  if (job?.attempt !== attempt) throw new Rejection(`attempt ${attempt} does not hold job ${id}`);
  leave(context, "taken", job);
  context.cancelTimer(key("taken", id));
  context.emitJson("completed", { id });
  return { id };
});

const stats = route({}, (context) => ({
  ready: count(context, "ready"),
  taken: count(context, "taken"),
  dead: count(context, "dead"),
}));

/** A timer is named after the key of its job. */
function onTimer(context: Context, name: string): void {
  const job = context.getJson<Job>(name);
  if (!job) return;
  leave(context, "taken", job);
  enter(context, job.attempt < ATTEMPTS_MAX ? "ready" : "dead", job);
}

function enter(context: Context, state: State, job: Job): void {
  context.putJson(key(state, job.id), job);
  context.putJson(`count/${state}`, count(context, state) + 1);
  context.emitJson(state, { id: job.id });
}

function leave(context: Context, state: State, job: Job): void {
  context.delete(key(state, job.id));
  context.putJson(`count/${state}`, count(context, state) - 1);
}

function count(context: Context, state: State): number {
  return context.getJson<number>(`count/${state}`) ?? 0;
}

/** The padding makes keys sort as their ids do. */
function key(state: State, id: number): string {
  return `${state}/${String(id).padStart(16, "0")}`;
}

export default { apply: dispatch({ enqueue, take, complete }), query: dispatch({ stats }), onTimer } satisfies Machine;
