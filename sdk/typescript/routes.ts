/** Dispatches JSON requests of the form `{"name": {…}}`. */

import type { Context } from "./context.ts";
import { encode, fromJson, toJson } from "./json.ts";
import { type AsyncHandler, andThen, type Handler, Rejection } from "./machine.ts";
import { type Fields, object, type Shape } from "./types.ts";

/** Answers the decoded body of a request with a value that has a JSON form. */
export type Route<Reply = unknown> = (context: Context, body: unknown, name: string) => Reply;

/** Is `true` for a promise, but not for `any`. */
type IsPromise<T> = unknown extends T ? false : T extends PromiseLike<unknown> ? true : false;

/** The handler of these routes, which is synchronous if they all are. */
type HandlerOf<R extends Record<string, Route>> = true extends { [N in keyof R]: IsPromise<ReturnType<R[N]>> }[keyof R]
  ? AsyncHandler
  : Handler;

/** Returns a route that rejects a body unless it has exactly these fields. */
export function route<F extends Fields, Reply = unknown>(
  fields: F,
  handler: (context: Context, request: Shape<F>) => Reply,
): Route<Reply> {
  const check = object(fields);
  return (context, body, name) => handler(context, check(body, name));
}

/** Returns a handler that passes the body of `{"name": body}` to the route of that name. */
export function dispatch<R extends Record<string, Route>>(routes: R): HandlerOf<R>;
export function dispatch(routes: Record<string, Route>): AsyncHandler {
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
    return andThen(handler(context, body, name), encodeReply);
  };
}

function encodeReply(reply: unknown): string {
  return encode(reply ?? null, "message", "reply");
}

function entries(request: Uint8Array): [string, unknown][] {
  try {
    const envelope = fromJson(request);
    return typeof envelope === "object" && envelope !== null ? Object.entries(envelope) : [];
  } catch (error) {
    throw new Rejection(`invalid request: ${error}`);
  }
}
