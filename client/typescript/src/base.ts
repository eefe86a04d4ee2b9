/** The calls, queries and subscriptions that the clients for Node.js and for browsers share. */

import { randomText, toBytes } from "./bytes.js";
import { type Endpoint, REQUEST_BYTES_MAX } from "./endpoint.js";
import { RefusedError, ReplyError } from "./errors.js";
import { fromJson, toJson } from "./json.js";
import type { AnyRoute, BodyAnd, ReplyOf, RequestOf, RouteOf } from "./paths.js";
import { type Key, Rotation } from "./retry.js";
import { Subscriptions } from "./subscriptions.js";
import { Credentials, type Token } from "./token.js";

export interface BaseOptions {
  /** Makes the requests those of a user. Keep a client to one user, because idempotency keys belong to their user. */
  token?: Token;
  /** Limits a request with all its retries. The default is 30 seconds, and the maximum is a minute. */
  timeoutMs?: number;
  /** The id of the service. The default is the one that most endpoints name. */
  service?: string;
}

export interface QueryOptions {
  /** Ends the request with the signal's reason, or with an `UnknownOutcomeError` if it may have had an effect. */
  signal?: AbortSignal;
}

export interface CallOptions extends QueryOptions {
  /** Replaces the random idempotency key, so that another process can repeat the call. */
  key?: string;
}

/** Returns the retry rules for some addresses. Commas separate those in a string. */
export function rotationOf(
  addresses: string | readonly string[],
  connect: (address: string) => Endpoint,
  { token, timeoutMs = 30_000, service }: BaseOptions,
): Rotation {
  const endpoints = (typeof addresses === "string" ? addresses.split(",") : addresses).map(connect);
  return new Rotation(endpoints, timeoutMs, service, token ? new Credentials(token) : undefined);
}

export class BaseClient<Paths, Bytes extends Uint8Array> {
  readonly #rotation: Rotation;
  readonly #subscriptions: Subscriptions;

  constructor(rotation: Rotation) {
    this.#rotation = rotation;
    this.#subscriptions = new Subscriptions(rotation);
  }

  /** Executes a route exactly once, with JSON in both directions. */
  call<Route extends RouteOf<Paths, "call">>(
    route: Route,
    ...rest: BodyAnd<RequestOf<Paths, "call", Route>, CallOptions>
  ): Promise<ReplyOf<Paths, "call", Route>>;
  /** Executes a route exactly once, with JSON in both directions. It does not check the type of the reply. */
  call<Reply = unknown>(route: AnyRoute<Paths>, body?: unknown, options?: CallOptions): Promise<Reply>;
  async call(route: string, body: unknown = {}, options?: CallOptions): Promise<unknown> {
    return decode(await this.callRaw(toJson({ [route]: body }), options));
  }

  /** Like `call`, for a linearizable read. */
  query<Route extends RouteOf<Paths, "query">>(
    route: Route,
    ...rest: BodyAnd<RequestOf<Paths, "query", Route>, QueryOptions>
  ): Promise<ReplyOf<Paths, "query", Route>>;
  /** Like `call`, for a linearizable read. */
  query<Reply = unknown>(route: AnyRoute<Paths>, body?: unknown, options?: QueryOptions): Promise<Reply>;
  async query(route: string, body: unknown = {}, options?: QueryOptions): Promise<unknown> {
    return decode(await this.queryRaw(toJson({ [route]: body }), options));
  }

  /**
   * Passes the result of a query to `onResult`, at first and whenever it changes, until the returned function is
   * called. An error does not end the subscription, and the next result shows that it is over. Without `onError`,
   * errors go to the console.
   */
  subscribe<Route extends RouteOf<Paths, "query">>(
    route: Route,
    body: RequestOf<Paths, "query", Route>,
    onResult: (result: ReplyOf<Paths, "query", Route>) => void,
    onError?: (error: Error) => void,
  ): () => void;
  /** Passes the result of a query to `onResult`, at first and whenever it changes. It does not check its type. */
  subscribe<Reply = unknown>(
    route: AnyRoute<Paths>,
    body: unknown,
    onResult: (result: Reply) => void,
    onError?: (error: Error) => void,
  ): () => void;
  subscribe(route: string, body: unknown, onResult: (result: never) => void, onError?: (error: Error) => void) {
    const log = (error: Error): void => console.error(`the subscription to ${route} has no current result:`, error);
    return this.#subscriptions.add(toJson({ [route]: body === undefined ? {} : body }), onResult, onError ?? log);
  }

  /**
   * Executes a request in the machine's own encoding exactly once. It throws a `MachineError`, a `RefusedError`, an
   * `UnavailableError` or an `UnknownOutcomeError`. Only the last may have changed the state.
   */
  async callRaw(request: string | Uint8Array, { key, signal }: CallOptions = {}): Promise<Bytes> {
    if (key !== undefined && (typeof key !== "string" || !/^(?!")[!-~]{1,255}$/.test(key))) {
      throw new TypeError("a key must be 1 to 255 visible ASCII characters, and not start with a quote");
    }
    return this.#post("/v1/call", bytesOf(request), signal, { text: key ?? newKey(), isOwn: key !== undefined });
  }

  /** Like `callRaw`, for a linearizable read. */
  async queryRaw(request: string | Uint8Array, { signal }: QueryOptions = {}): Promise<Bytes> {
    return this.#post("/v1/query", bytesOf(request), signal);
  }

  /** Ends the subscriptions, and closes the idle connections. Those do not keep a process alive. */
  close(): void {
    this.#subscriptions.clear();
    for (const endpoint of this.#rotation.endpoints) endpoint.close();
  }

  #post(path: string, body: Uint8Array, signal: AbortSignal | undefined, key?: Key): Promise<Bytes> {
    if (body.length > REQUEST_BYTES_MAX)
      throw new RefusedError("request_too_large", "the request is larger than 1 MiB");
    return this.#rotation.retry(key, signal, async (endpoint, options) => {
      const [response, reply] = await endpoint.post(path, options, body);
      this.#rotation.confirm(response);
      return reply as Bytes;
    });
  }
}

/** Returns a random key that starts with the time, which makes it cheaper for the service to add and to expire. */
function newKey(): string {
  return `${Date.now().toString(16)}-${randomText()}`;
}

function bytesOf(request: string | Uint8Array): Uint8Array {
  if (typeof request === "string" && /\p{Surrogate}/u.test(request)) {
    throw new TypeError("the request has a lone surrogate, which UTF-8 cannot keep");
  }
  return toBytes(request);
}

function decode(reply: Uint8Array): unknown {
  try {
    return fromJson(reply);
  } catch {
    throw new ReplyError(reply);
  }
}
