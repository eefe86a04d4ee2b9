/** Decides where and for how long a request is retried (docs/reference/http-api.md#write-a-client). */

import { takeCensus } from "./census.js";
import { type AttemptOptions, type Endpoint, Failure, type HttpResponse, SERVICE } from "./endpoint.js";
import { RefusedError, UnavailableError, UnknownOutcomeError } from "./errors.js";
import { bearerOf, type Credentials } from "./token.js";

/** A call's last attempt expires this plus `ATTEMPT_LIFE_MS` after its first, well within the key's 2 minutes. */
const TIMEOUT_MS_MAX = 60_000;
const ATTEMPT_LIFE_MS = 30_000;
/** The time after which an endpoint counts as frozen. It doubles whenever an attempt exceeds it. */
const PATIENCE_MS_MIN = 2000;
/**
 * The time that a retry needs, unless the timeout is very short. `fetch` cannot tell whether a request that it gives up
 * was sent, so a retry in the last moment would only turn a certain failure into an unknown outcome.
 */
const RETRY_MS_MIN = 250;
const PAUSE_MS_MIN = 10;
export const PAUSE_MS_MAX = 500;
const LEVEL = "the endpoints belong to different services; list those of only one, or give its id";
const NO_ANSWER = "the endpoints have not named their service in time";
const NO_TOKEN = "the function `token` has not returned in time";
const OTHER_USER = "the function `token` has changed the user since the call began";
const LATE = Symbol("late");

/** A call's idempotency key, and whether the caller has chosen it. */
export interface Key {
  text: string;
  isOwn: boolean;
}

type Attempt<T> = (endpoint: Endpoint, options: AttemptOptions) => Promise<T>;

/** The id and the endpoints of a service, and the endpoint at which new requests start. */
export class Rotation {
  #current: Endpoint;
  #service: string | undefined;
  #formerService: string | undefined;
  /** Set once a request has succeeded without an id. Releases up to 0.1.2 name no service. */
  #isUnnamed = false;
  /** The running census. It resolves to whether two services are level. */
  #census: Promise<boolean> | undefined;

  constructor(
    readonly endpoints: Endpoint[],
    readonly timeoutMs: number,
    readonly givenService: string | undefined,
    readonly credentials: Credentials | undefined,
  ) {
    if (!endpoints[0]) throw new TypeError("at least one endpoint is required");
    if (!(timeoutMs > 0 && timeoutMs <= TIMEOUT_MS_MAX)) {
      throw new RangeError("the timeout must be positive and at most a minute");
    }
    if (givenService !== undefined && !/^[0-9a-f]{32}$/.test(givenService)) {
      throw new TypeError("a service id must be 32 lowercase hexadecimal digits");
    }
    this.#current = endpoints[0];
    this.#service = givenService;
  }

  /** Makes attempts until one has a result. A request without a key changes nothing. */
  async retry<T>(key: Key | undefined, signal: AbortSignal | undefined, attempt: Attempt<T>): Promise<T> {
    const [started, date] = [performance.now(), Date.now()];
    let [endpoint, patience, pause] = [this.#current, PATIENCE_MS_MIN, PAUSE_MS_MIN];
    let [isUncertain, corrected, untrusted, cause] = [false, false, 0, "no attempt was made"];
    let [service, failures, hasChosen, hasRenewed] = [this.#service, 0, false, false];
    let identity = "";
    const refusals = new Map<Endpoint, string>();
    // The monotonic clock stops while the computer sleeps, and the other one can go back.
    const timeLeft = (): number => this.timeoutMs - Math.max(performance.now() - started, Date.now() - date);
    while (!signal?.aborted && untrusted < this.endpoints.length) {
      const remaining = timeLeft();
      if (remaining <= (failures ? Math.min(RETRY_MS_MIN, this.timeoutMs / 4) : 0)) break;
      // Each round of attempts starts with a census, until the service is known.
      if (!service && !hasChosen && failures % this.endpoints.length === 0) {
        const problem = await this.#chooseService(remaining, signal);
        // A question that the timeout has cut short says less than the previous result.
        if (problem && (problem === LEVEL || (cause !== LEVEL && !failures))) cause = problem;
        if (problem) await sleep(Math.max(Math.min(PAUSE_MS_MAX, timeLeft()), 0), signal);
        hasChosen = !problem;
        continue;
      }
      hasChosen = false;
      let authorization: string | undefined | typeof LATE;
      try {
        if (this.credentials) authorization = await within(remaining, signal, this.credentials.header());
      } catch (error) {
        if (!isUncertain) throw error;
        cause = `the function \`token\` has failed: ${error}`;
        break;
      }
      if (authorization === LATE && !failures) cause = NO_TOKEN;
      if (authorization === LATE || signal?.aborted || timeLeft() <= 0) break;
      // Each user has keys of its own, so the call would run again. Only a guest who has changed nothing may sign in.
      const bearer = bearerOf(authorization);
      if (key && (identity || isUncertain) && bearer.identity !== identity) {
        if (isUncertain) throw new UnknownOutcomeError(key.text, OTHER_USER);
        throw new RefusedError("unauthenticated", OTHER_USER);
      }
      identity = bearer.identity;
      const controller = new AbortController();
      const abort = (): void => controller.abort();
      const timer = setTimeout(abort, Math.min(patience, timeLeft()));
      signal?.addEventListener("abort", abort);
      service ??= this.#service;
      const serverTime = endpoint.clock + performance.now();
      const deadline = Math.floor(serverTime + ATTEMPT_LIFE_MS);
      // A browser's second copy of a request can meet an expiry or a change of keys that its first has not.
      const mayPassOnce = endpoint.mayResend && endpoint.clock > 0 && bearer.expiresMs > serverTime;
      const headers = {
        ...(key && { "Idempotency-Key": key.text, "Lockstep-Deadline": String(deadline) }),
        ...(authorization && { Authorization: authorization }),
        ...(service && { [SERVICE]: service }),
      };
      let failure: Failure;
      try {
        return await attempt(endpoint, { signal: controller.signal, headers });
      } catch (error) {
        failure = Failure.of(error);
      } finally {
        clearTimeout(timer);
        signal?.removeEventListener("abort", abort);
      }
      if (failure.isRecorded) throw failure.toMachineError(key?.isOwn);
      isUncertain ||= key !== undefined && failure.mayHaveExecuted;
      isUncertain ||= key !== undefined && mayPassOnce && failure.code === "unauthenticated";
      cause = `${endpoint.url}: ${failure.message}`;
      if (failure.code === "unauthenticated" && this.credentials?.refuse(authorization) && !hasRenewed) {
        hasRenewed = true;
        continue;
      }
      if (failure.isLocal) refusals.set(endpoint, failure.code);
      else refusals.delete(endpoint);
      if (++failures >= this.endpoints.length && this.#wasReplaced(service, [...refusals.values()])) {
        if (isUncertain) break;
        [service, failures] = [undefined, 0];
        refusals.clear();
        continue;
      }
      if (refusals.size === this.endpoints.length || !(failure.isTransient || failure.isLocal)) {
        if (isUncertain) break;
        throw new RefusedError(failure.code, failure.message);
      }
      corrected = failure.serverTime > 0 && !corrected;
      if (corrected) {
        endpoint.clock = failure.serverTime - performance.now();
        continue;
      }
      untrusted = failure.code === "certificate" ? untrusted + 1 : 0;
      if (controller.signal.aborted) patience *= 2;
      endpoint = this.leave(endpoint);
      await sleep(pause, signal);
      pause = Math.min(2 * pause, PAUSE_MS_MAX);
    }
    if (key && isUncertain) throw new UnknownOutcomeError(key.text, cause);
    signal?.throwIfAborted();
    throw new UnavailableError(cause, untrusted === this.endpoints.length);
  }

  /** Takes the id of the service from a response with status 200, or checks it against the given one. */
  confirm(response: HttpResponse): void {
    const named = response.header(SERVICE);
    if (this.givenService && this.givenService !== named) throw Failure.ofPage(response);
    this.#service ??= named;
    this.#isUnnamed ||= !this.#service;
  }

  /** Gives a client without an id the service that most endpoints name, or returns why no request may be sent. */
  async #chooseService(timeoutMs: number, signal: AbortSignal | undefined): Promise<string | undefined> {
    if (this.#service || this.#isUnnamed || this.endpoints.length === 1) return undefined;
    this.#census ??= takeCensus(this.endpoints, PATIENCE_MS_MIN, this.#formerService).then((winners) => {
      this.#census = undefined;
      if (winners.length === 1 && winners[0] !== this.#formerService) this.#service ??= winners[0];
      return winners.length > 1;
    });
    const isLevel = await within(timeoutMs, signal, this.#census);
    if (isLevel === LATE) return NO_ANSWER;
    return isLevel ? LEVEL : undefined;
  }

  /** Forgets a learned id if most endpoints have refused it, as they do after a restore. */
  #wasReplaced(service: string | undefined, refusals: string[]): boolean {
    const foreign = refusals.filter((code) => code === "wrong_service").length;
    if (this.givenService || 2 * foreign <= this.endpoints.length) return false;
    if (service && this.#service === service) [this.#service, this.#formerService] = [undefined, service];
    return service !== undefined;
  }

  /** Returns the endpoint after a failed one. New requests move too, unless they already have. */
  leave(endpoint: Endpoint): Endpoint {
    const next = this.endpoints[(this.endpoints.indexOf(endpoint) + 1) % this.endpoints.length] ?? endpoint;
    if (this.#current === endpoint) this.#current = next;
    return next;
  }
}

/** Waits for a random time up to `mostMs`, or until the signal aborts. */
export async function sleep(mostMs: number, signal: AbortSignal | undefined): Promise<void> {
  await within((mostMs * (1 + Math.random())) / 2, signal);
}

/** Waits for a promise, until the time is up or the signal aborts. */
function within<T>(ms: number, signal: AbortSignal | undefined, promise?: Promise<T>): Promise<T | typeof LATE> {
  let [timer, giveUp] = [undefined as ReturnType<typeof setTimeout> | undefined, (): void => {}];
  return new Promise<T | typeof LATE>((resolve, reject) => {
    giveUp = () => resolve(LATE);
    timer = setTimeout(giveUp, ms);
    promise?.then(resolve, reject);
    if (signal?.aborted) giveUp();
    signal?.addEventListener("abort", giveUp);
  }).finally(() => {
    clearTimeout(timer);
    signal?.removeEventListener("abort", giveUp);
  });
}
