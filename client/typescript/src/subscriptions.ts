/** Live queries. All of a client's share one stream, which it opens again when it fails or their set changes. */

import { bytesIn, toBytes } from "./bytes.js";
import { type Endpoint, Failure, type HttpResponse, REQUEST_BYTES_MAX } from "./endpoint.js";
import { RefusedError, ReplyError, UnavailableError } from "./errors.js";
import { parseJson } from "./json.js";
import { messagesOf } from "./messages.js";
import { PAUSE_MS_MAX, type Rotation, sleep } from "./retry.js";

const SUBSCRIPTIONS_MAX = 256;
/** The space that an id and its punctuation take in a request, at most. */
const ID_BYTES_MAX = 24;
/** A stream stays open this long, so that its results arrive even if the set keeps changing. */
const STREAM_MS_MIN = 100;
/** The pause after a failure that retries have not overcome. */
const FAILURE_PAUSE_MS = 5000;

interface Subscription {
  request: string;
  size: number;
  onResult(result: unknown): void;
  onError(error: Error): void;
  /** The text of the latest result or error, which is not delivered twice in a row. */
  latest?: string;
  /** The end of the first stream that has failed since the latest result. */
  staleSince?: number;
}

interface Stream {
  endpoint: Endpoint;
  response: HttpResponse;
  authorization: string | undefined;
  openedAt: number;
  /** The timer that closes the stream because the set has changed. */
  replacement?: ReturnType<typeof setTimeout>;
  isReplaced?: boolean;
}

export class Subscriptions {
  readonly #all = new Map<string, Subscription>();
  #nextId = 0;
  /** Whether the set has changed since the latest attempt began. */
  #hasChanged = false;
  /** Ends the loop that runs while there are subscriptions. */
  #loop: AbortController | undefined;
  #stream: Stream | undefined;

  constructor(private readonly rotation: Rotation) {}

  /** Adds a query in JSON, and returns the function that removes it. */
  add(request: string, onResult: Subscription["onResult"], onError: Subscription["onError"]): () => void {
    const [id, size] = [String(this.#nextId++), toBytes(request).length + ID_BYTES_MAX];
    if (this.#all.size >= SUBSCRIPTIONS_MAX) throw new RangeError("a client can have at most 256 subscriptions");
    if ([...this.#all.values()].reduce((sum, it) => sum + it.size, size) > REQUEST_BYTES_MAX) {
      throw new RefusedError("request_too_large", "the subscriptions of the client are larger than 1 MiB");
    }
    this.#all.set(id, { request, size, onResult, onError });
    this.#change();
    return () => {
      if (this.#all.delete(id)) this.#change();
    };
  }

  clear(): void {
    this.#all.clear();
    this.#change();
  }

  #change(): void {
    this.#hasChanged = true;
    const stream = this.#stream;
    if (this.#all.size === 0) {
      this.#loop?.abort();
      if (stream) drop(stream);
      [this.#loop, this.#stream] = [undefined, undefined];
    } else if (!this.#loop) {
      this.#loop = new AbortController();
      void this.#run(this.#loop.signal);
    } else if (stream) {
      stream.replacement ??= setTimeout(drop, Math.max(stream.openedAt + STREAM_MS_MIN - performance.now(), 0), stream);
    }
  }

  /** Each result is a linearizable read, and a stream is dropped before the next opens, so none goes back in time. */
  async #run(signal: AbortSignal): Promise<void> {
    // The subscriptions that the caller makes next join the first request.
    await sleep(0, signal);
    while (!signal.aborted) {
      try {
        await this.#follow(await this.#open(signal), signal);
      } catch (cause) {
        const error = cause instanceof Error ? cause : new Error(String(cause));
        for (const id of [...this.#all.keys()]) if (!signal.aborted) this.#report(id, error);
        await sleep(error instanceof UnavailableError && !error.untrusted ? PAUSE_MS_MAX : FAILURE_PAUSE_MS, signal);
      }
    }
  }

  #open(signal: AbortSignal): Promise<Stream> {
    return this.rotation.retry(undefined, signal, async (endpoint, options) => {
      this.#hasChanged = false;
      const entries = [...this.#all].map(([id, { request }]) => `"${id}":${request}`);
      const response = await endpoint.open("/v1/subscribe", options, toBytes(`{${entries.join()}}`));
      this.rotation.confirm(response);
      return { endpoint, response, authorization: options.headers?.Authorization, openedAt: performance.now() };
    });
  }

  /** Delivers the results of a stream, and returns when the next one may open. */
  async #follow(stream: Stream, signal: AbortSignal): Promise<void> {
    if (signal.aborted) return drop(stream);
    this.#stream = stream;
    if (this.#hasChanged) this.#change();
    let failure = Failure.of(new Error("the stream has ended"));
    try {
      for await (const { event, data } of messagesOf(stream.response)) {
        if (stream.isReplaced) break;
        if (!data) continue;
        const fields = parseJson<Record<string, unknown>>(data);
        if (event === "error") {
          failure = new Failure(0, fields);
          break;
        }
        const subscription = event ? undefined : this.#all.get(String(fields.id));
        if (!subscription) continue;
        subscription.staleSince = undefined;
        deliver(subscription, data, () => notify(subscription, fields));
      }
    } catch (error) {
      failure = Failure.of(error);
    }
    clearTimeout(stream.replacement);
    if (this.#stream === stream) this.#stream = undefined;
    if (stream.isReplaced) return;
    // Streams that open and then fail must not hide an outage.
    for (const [id, subscription] of [...this.#all]) {
      subscription.staleSince ??= performance.now();
      if (performance.now() - subscription.staleSince < this.rotation.timeoutMs) continue;
      this.#report(id, new UnavailableError(`${stream.endpoint.url}: ${failure.message}`));
    }
    if (failure.code === "unauthenticated") this.rotation.credentials?.refuse(stream.authorization);
    else this.rotation.leave(stream.endpoint);
    await sleep(PAUSE_MS_MAX, signal);
  }

  #report(id: string, error: Error): void {
    const subscription = this.#all.get(id);
    // The message of an outage changes with the endpoint.
    const text = error instanceof UnavailableError ? error.name : String(error);
    if (subscription) deliver(subscription, text, () => subscription.onError(error));
  }
}

function deliver(subscription: Subscription, text: string, callBack: () => void): void {
  if (subscription.latest === text) return;
  subscription.latest = text;
  try {
    callBack();
  } catch (error) {
    // The platform reports it as uncaught, and the other subscriptions go on.
    queueMicrotask(() => {
      throw error;
    });
  }
}

function drop(stream: Stream): void {
  stream.isReplaced = true;
  stream.response.close();
}

function notify({ onResult, onError }: Subscription, fields: Record<string, unknown>): void {
  if ("result" in fields) onResult(fields.result);
  else if (fields.error) onError(errorOf(new Failure(0, fields.error as Record<string, unknown>)));
  else onError(new ReplyError(bytesIn(fields, "reply")));
}

function errorOf(failure: Failure): Error {
  // These codes do not come from the machine, and a query gets status 401, 403 or 503 for them.
  if (["unauthenticated", "permission_denied", "not_authorized"].includes(failure.code)) {
    return new RefusedError(failure.code, failure.message);
  }
  return ["busy", "no_code"].includes(failure.code) ? new UnavailableError(failure.message) : failure.toMachineError();
}
