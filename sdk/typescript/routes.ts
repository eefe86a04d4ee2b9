/** Dispatches JSON requests of the form `{"name": {…}}`, and describes their routes. */

import type { Context } from "./context.ts";
import { descriptionOf, requireDescription, setDescription } from "./description.ts";
import { decode, encode, toJson } from "./json.ts";
import { type AsyncHandler, andThen, type Handler, Rejection } from "./machine.ts";
import { type Fit, Mismatch, traitsOf } from "./schema.ts";
import { boolean, type Fields, integer, object, type Shape, string, type Type } from "./types.ts";

/** Answers the decoded body of a request with a value that has a JSON form. */
export type Route<Reply = unknown> = (context: Context, body: unknown, name: string) => Reply;

/** Is `true` for a promise, but not for `any`. */
type IsPromise<T> = unknown extends T ? false : T extends PromiseLike<unknown> ? true : false;

/** The handler of these routes, which is synchronous if they all are. */
type HandlerOf<R extends Record<string, Route>> = true extends { [N in keyof R]: IsPromise<ReturnType<R[N]>> }[keyof R]
  ? AsyncHandler
  : Handler;

/** Who may call a route from the web: callers with a valid token, or also guests. */
export type Access = "users" | "anyone";

/** What the machine's description says about a route, apart from its fields. */
export interface RouteOptions<Reply = unknown> {
  /** Without this, the route is closed to users and guests. Other callers reach every route. */
  access?: Access;
  description?: string;
  /** A reply loses the fields that this type lacks, and fails the call if it does not fit otherwise. */
  reply?: Type<Reply>;
}

/** Accepts the literals of a handler, which the compiler infers as constants. */
export type Frozen<T> = T extends object ? { readonly [Name in keyof T]: Frozen<T[Name]> } : T;

/** Returns a route that rejects a body unless it has exactly these fields. */
export function route<F extends Fields, Reply = unknown>(
  fields: F,
  handler: (context: Context, request: Shape<F>) => Reply,
): Route<Reply>;
export function route<F extends Fields, Declared, const Reply extends Frozen<Declared> | PromiseLike<Frozen<Declared>>>(
  fields: F,
  handler: (context: Context, request: Shape<F>) => Reply,
  options: RouteOptions<Declared>,
): Route<Reply>;
export function route<F extends Fields>(
  fields: F,
  handler: (context: Context, request: Shape<F>) => unknown,
  { access, description, reply }: RouteOptions = {},
): Route {
  if (access !== undefined) {
    // The build checks no types.
    if (access !== "users" && access !== "anyone") throw new TypeError(`access is ${access}, not "users" or "anyone"`);
    requireDescription();
  }
  const check = object(fields);
  const fitsAsItIs = recognizer(fields);
  const finish = reply && fitReply.bind(null, traitsOf(reply).fit);
  const checked: Route = (context, body, name) => {
    const result = handler(context, fitsAsItIs?.(body) ? (body as Shape<F>) : check(body, name));
    return finish ? andThen(result, finish) : result;
  };
  return setDescription(checked, (definitions) => {
    const schemaOf = (type?: object) => type && traitsOf(type).schema(definitions);
    return { access, description, request: schemaOf(check), reply: schemaOf(reply) };
  });
}

/** The result of `typeof` for the types that {@link recognizer} knows. */
const KINDS = new Map<unknown, string>([
  [boolean, "boolean"],
  [integer, "number"],
  [string, "string"],
]);

/** Returns a test for the usual body, which the check would only copy. It takes a third of the steps of that check. */
function recognizer(fields: Fields): ((body: unknown) => boolean) | undefined {
  const [names, kinds] = [Object.keys(fields), Object.values(fields).map((type) => KINDS.get(type))];
  // An array would pass for an object without fields, or with indexes as their names.
  if (names.length === 0 || kinds.includes(undefined) || !Number.isNaN(Number(names[0]))) return undefined;
  return (body) => {
    if (typeof body !== "object" || body === null) return false;
    let index = 0;
    for (const name in body) {
      const value = (body as Record<string, number>)[name] as number;
      if (name !== names[index] || typeof value !== kinds[index++]) return false;
      if (typeof value === "number" && (value | 0) !== value && !Number.isSafeInteger(value)) return false;
    }
    return index === names.length;
  };
}

function fitReply(fit: Fit, reply: unknown): unknown {
  try {
    return fit(reply ?? null, "reply");
  } catch (error) {
    throw error instanceof Mismatch ? new TypeError(`the reply does not fit its type: ${error.problem}`) : error;
  }
}

/** Returns a handler that passes the body of `{"name": body}` to the route of that name. */
export function dispatch<R extends Record<string, Route>>(routes: R): HandlerOf<R>;
export function dispatch(routes: Record<string, Route>): AsyncHandler {
  const byName = new Map(Object.entries(routes));
  const names = [...byName.keys()].sort().join(", ");
  const dispatcher: AsyncHandler = (context, request) => {
    const envelope = toEnvelope(request);
    const keys = Object.keys(envelope);
    if (keys.length !== 1) {
      throw new Rejection(`invalid request: expected a JSON object with one of these keys: ${names}`);
    }
    const name = keys[0] as string;
    const handler = byName.get(name);
    if (!handler) throw new Rejection(`invalid request: unknown name ${toJson(name)}; expected one of: ${names}`);
    return andThen(handler(context, envelope[name], name), encodeReply);
  };
  return setDescription(dispatcher, (definitions) =>
    Object.fromEntries([...byName].map(([name, it]) => [name, descriptionOf(it, definitions) ?? {}])),
  );
}

function encodeReply(reply: unknown): string {
  return encode(reply ?? null, "message", "reply");
}

function toEnvelope(request: Uint8Array): Record<string, unknown> {
  try {
    const envelope = decode(request, "text");
    return typeof envelope === "object" && envelope !== null ? (envelope as Record<string, unknown>) : {};
  } catch (error) {
    throw new Rejection(`invalid request: ${error}`);
  }
}
