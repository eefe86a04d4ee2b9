/** The client's calls and queries. */

import { randomUUID } from "node:crypto";
import { Endpoint, type Tls } from "./endpoint.js";
import { RefusedError, ReplyError } from "./errors.js";
import { type EventOptions, EventStream } from "./events.js";
import { fromJson, toJson } from "./json.js";
import { type Key, Rotation } from "./retry.js";

const REQUEST_BYTES_MAX = 1 << 20;

export interface ClientOptions {
  /** `{ ca, cert, key }`, or a directory with ca.crt, tls.crt and tls.key, whose renewal the client notices. */
  tls?: Tls;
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

/** Talks to one service. It connects when it is first used. */
export class Client {
  readonly #rotation: Rotation;

  /** Takes replicas, load balancers or gateways, as HOST:PORT or as URLs. Commas separate those in a string. */
  constructor(endpoints: string | readonly string[], { tls, timeoutMs = 30_000, service }: ClientOptions = {}) {
    const addresses = typeof endpoints === "string" ? endpoints.split(",") : endpoints;
    const parsed = addresses.map((address) => new Endpoint(address, tls));
    this.#rotation = new Rotation(parsed, timeoutMs, service);
  }

  /** Executes a route exactly once, with JSON in both directions. It does not check the type of the reply. */
  async call<Reply = unknown>(route: string, body: unknown = {}, options?: CallOptions): Promise<Reply> {
    return decode(await this.callRaw(toJson({ [route]: body }), options));
  }

  /** Like `call`, for a linearizable read. */
  async query<Reply = unknown>(route: string, body: unknown = {}, options?: QueryOptions): Promise<Reply> {
    return decode(await this.queryRaw(toJson({ [route]: body }), options));
  }

  /**
   * Executes a request in the machine's own encoding exactly once. It throws a `MachineError`, a `RefusedError`, an
   * `UnavailableError` or an `UnknownOutcomeError`. Only the last may have changed the state.
   */
  async callRaw(request: string | Uint8Array, { key, signal }: CallOptions = {}): Promise<Buffer> {
    if (key !== undefined && (typeof key !== "string" || !/^(?!")[!-~]{1,255}$/.test(key))) {
      throw new TypeError("a key must be 1 to 255 visible ASCII characters, and not start with a quote");
    }
    return this.#post("/v1/call", bytesOf(request), signal, { text: key ?? newKey(), isOwn: key !== undefined });
  }

  /** Like `callRaw`, for a linearizable read. */
  async queryRaw(request: string | Uint8Array, { signal }: QueryOptions = {}): Promise<Buffer> {
    return this.#post("/v1/query", bytesOf(request), signal);
  }

  /** Starts a stream of events, and resolves when the service has confirmed its position. */
  events(options: EventOptions = {}): Promise<EventStream> {
    return EventStream.start(this.#rotation, options);
  }

  /** Closes the idle connections. They do not keep the process alive. */
  close(): void {
    for (const endpoint of this.#rotation.endpoints) endpoint.close();
  }

  #post(path: string, body: Buffer, signal: AbortSignal | undefined, key?: Key): Promise<Buffer> {
    if (body.length > REQUEST_BYTES_MAX)
      throw new RefusedError("request_too_large", "the request is larger than 1 MiB");
    return this.#rotation.retry(key, signal, async (endpoint, options) => {
      const [response, reply] = await endpoint.post(path, options, body);
      this.#rotation.confirm(response);
      return reply;
    });
  }
}

/** Returns a random key that starts with the time, which makes it cheaper for the service to add and to expire. */
function newKey(): string {
  return `${Date.now().toString(16)}-${randomUUID()}`;
}

function bytesOf(request: string | Uint8Array): Buffer {
  if (typeof request === "string" && /\p{Surrogate}/u.test(request)) {
    throw new TypeError("the request has a lone surrogate, which UTF-8 cannot keep");
  }
  return Buffer.from(request);
}

function decode<Reply>(reply: Buffer): Reply {
  try {
    return fromJson(reply);
  } catch {
    throw new ReplyError(reply);
  }
}
