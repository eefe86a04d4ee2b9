/**
 * Replaces the promises of QuickJS with ones whose jobs the SDK runs before a call ends.
 *
 * componentize-qjs never runs the engine's job queue in a synchronous export, and reports no unhandled rejections. The
 * build therefore compiles `async` functions to generators, which use the global `Promise`.
 */

import { isThenable, unfinished } from "./machine.ts";

type Callback = (value: unknown) => unknown;

let jobs: (() => void)[] = [];
/** The pending promises that the current call waits for. */
const awaited = new Set<CallPromise>();
const unhandled = new Map<CallPromise, unknown>();
/** While this is false, the three above are empty, and a call needs no {@link complete}. */
export let mayHaveWork = false;

class CallPromise {
  #state: "pending" | "fulfilled" | "rejected" = "pending";
  #value: unknown;
  #reactions: (() => void)[] = [];

  constructor(executor: (resolve: Callback, reject: Callback) => void) {
    if (typeof executor !== "function") throw new TypeError("a promise needs an executor function");
    this.#execute(executor);
  }

  static resolve(value: unknown): CallPromise {
    // biome-ignore lint/complexity/noThisInStatic: A subclass gets its own instances.
    return value instanceof CallPromise && value.constructor === this ? value : new this((resolve) => resolve(value));
  }

  // biome-ignore lint/suspicious/noThenProperty: This is a promise.
  then(onFulfilled?: Callback, onRejected?: Callback): CallPromise {
    const Species: typeof CallPromise = Reflect.get(this.constructor, Symbol.species) ?? CallPromise;
    return new Species((resolve, reject) => {
      mayHaveWork = true;
      const react = () => {
        const isFulfilled = this.#state === "fulfilled";
        const callback = isFulfilled ? onFulfilled : onRejected;
        try {
          if (typeof callback === "function") resolve(callback(this.#value));
          else (isFulfilled ? resolve : reject)(this.#value);
        } catch (error) {
          reject(error);
        }
      };
      if (this.#state === "pending") {
        awaited.add(this);
        this.#reactions.push(react);
      } else {
        unhandled.delete(this);
        jobs.push(react);
      }
    });
  }

  #execute(executor: (resolve: Callback, reject: Callback) => void): void {
    let calls = 0;
    const reject = (error: unknown) => (calls++ === 0 ? this.#settle("rejected", error) : undefined);
    try {
      executor((value) => (calls++ === 0 ? this.#resolve(value) : undefined), reject);
    } catch (error) {
      reject(error);
    }
  }

  #resolve(value: unknown): void {
    mayHaveWork = true;
    try {
      if (value === this) throw new TypeError("a promise cannot resolve to itself");
      const then = Object(value) === value && (value as CallPromise).then;
      if (typeof then === "function") jobs.push(() => this.#execute((yes, no) => then.call(value, yes, no)));
      else this.#settle("fulfilled", value);
    } catch (error) {
      this.#settle("rejected", error);
    }
  }

  #settle(state: "fulfilled" | "rejected", value: unknown): void {
    mayHaveWork = true;
    this.#state = state;
    this.#value = value;
    if (this.#reactions.length > 0) {
      awaited.delete(this);
      for (const react of this.#reactions.splice(0)) jobs.push(react);
    } else if (state === "rejected") {
      unhandled.set(this, value);
    }
  }
}

/** The engine's other methods, such as `all` and `finally`, work with any class that has a constructor and `then`. */
function inherit(target: object, source: object): void {
  for (const key of Reflect.ownKeys(source)) {
    const descriptor = Object.getOwnPropertyDescriptor(source, key);
    if (descriptor && (key === "name" || !Object.hasOwn(target, key))) Object.defineProperty(target, key, descriptor);
  }
}

async function fromAsync(items: object, map?: (item: unknown, index: number) => unknown, self?: unknown) {
  const isIterable = Symbol.asyncIterator in Object(items) || Symbol.iterator in Object(items);
  const array: unknown[] = [];
  for await (const item of isIterable ? (items as unknown[]) : Array.from(items as unknown[])) {
    array.push(map ? await map.call(self, item, array.length) : item);
  }
  return array;
}

/** The build cannot compile code that is created at run time, so an `await` there would never return. */
function withoutAwait(source: unknown[]): unknown[] {
  if (/\basync\b.*\bawait\b/s.test(source.join())) throw new EvalError("a state machine cannot generate async code");
  return source;
}

const guard: ProxyHandler<(source: string) => unknown> = {
  apply: (target, self, source) => Reflect.apply(target, self, withoutAwait(source)),
  construct: (target, source, type) => Reflect.construct(target, withoutAwait(source), type),
};

inherit(CallPromise, Promise);
inherit(CallPromise.prototype, Promise.prototype);
Object.assign(Array, { fromAsync });
Object.assign(globalThis, {
  AsyncDisposableStack: undefined,
  // biome-ignore lint/security/noGlobalEval: This only guards it.
  eval: new Proxy(eval, guard),
  Function: new Proxy(Function, guard),
  Promise: CallPromise,
  queueMicrotask: (job: () => void) => void Promise.resolve().then(() => job()),
});

/**
 * Runs `start` and all jobs that follow from it, and returns its result. In a call, it also throws if a rejection is
 * unhandled or something still waits. The latter takes precedence, because only a trap discards the instance.
 */
export function complete<T>(start: () => T | PromiseLike<T>, isCall = true): T {
  let outcome: { value: T } | { error: unknown } | undefined;
  try {
    const value = start();
    if (!isThenable(value)) outcome = { value };
    else {
      Promise.resolve(value).then(
        (value) => (outcome = { value }),
        (error) => (outcome = { error }),
      );
    }
  } catch (error) {
    outcome = { error };
  }
  while (jobs.length > 0) {
    const batch = jobs;
    jobs = [];
    for (const job of batch) job();
  }
  if (awaited.size > 0 || unhandled.size > 0) {
    if (isCall && awaited.size > 0) throw unfinished(outcome && "error" in outcome ? outcome.error : undefined);
    if (isCall && outcome && "value" in outcome) outcome = { error: unhandled.values().next().value };
    awaited.clear();
    unhandled.clear();
  }
  mayHaveWork = false;
  if (!outcome) throw unfinished();
  if ("error" in outcome) throw outcome.error;
  return outcome.value;
}
