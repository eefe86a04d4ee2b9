/** Dispatches JSON requests of the form `{"name": {…}}`. */

import type { Context } from "./context.ts";
import { fromJson, toJson } from "./encoding.ts";
import { type Handler, Rejection, synchronous } from "./machine.ts";
import { type Fields, object, type Shape } from "./types.ts";

/** Answers the decoded body of a request with a value that has a JSON form. */
export type Route = (context: Context, body: unknown, name: string) => unknown;

/** Returns a route that rejects a body unless it has exactly these fields. */
export function route<F extends Fields>(fields: F, handler: (context: Context, request: Shape<F>) => unknown): Route {
  const check = object(fields);
  return (context, body, name) => handler(context, check(body, name));
}

/** Returns a handler that passes the body of `{"name": body}` to the route of that name. */
export function dispatch(routes: Record<string, Route>): Handler {
  const byName = new Map(Object.entries(routes));
  const names = [...byName.keys()].sort().join(", ");
  return (context, request) => {
    const [entry, ...others] = entries(request);
    if (!entry || others.length > 0) {
      throw new Rejection(`invalid request: expected a JSON object with one of these keys: ${names}`);
    }
    const [name, body] = entry;
    const handler = byName.get(name);
    if (!handler) throw new Rejection(`invalid request: unknown name ${toJson(name)}; expected one of: ${names}`);
    return toJson(synchronous(handler(context, body, name)));
  };
}

function entries(request: Uint8Array): [string, unknown][] {
  try {
    const envelope = fromJson(request);
    return typeof envelope === "object" && envelope !== null ? Object.entries(envelope) : [];
  } catch (error) {
    throw new Rejection(`invalid request: ${error}`);
  }
}
