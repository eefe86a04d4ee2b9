/**
 * Runs a machine against an in-memory store, for unit tests in Node.js.
 *
 * A {@link Service} rolls back failed calls and enforces the same size limits as Lockstep. It does not limit steps or
 * memory.
 */

import { Context, type Entry, type Host } from "./context.ts";
import { type Data, toBytes, toText } from "./encoding.ts";
import { encode, fromJson } from "./json.ts";
import { activate, andThen, answer, fire, type Machine, Rejection } from "./machine.ts";
import { completeInNode } from "./node.ts";

const START_MS = Date.UTC(2030, 0);
const TIMER_RETRY_MS = 5_000;
/** A timer without a delay is due as soon as any time has passed. */
const DELAY_MIN_MS = 0.001;
const TIMERS_MAX = 1 << 18;
const TIMER_NAME_BYTES_MAX = 1 << 10;
const KEY_BYTES_MAX = 4 << 10;
const VALUE_BYTES_MAX = 1028 << 10;
const REPLY_BYTES_MAX = 1056 << 10;
const PAYLOAD_BYTES_MAX = 256 << 10;
const SCAN_BYTES_MAX = 1 << 20;
const WRITE_BYTES_MAX = 4 << 20;
const MIGRATION_BYTES_MAX = 64 << 20;
const CHANGE_OVERHEAD = 64;

/** The error of a call that changed nothing. */
export class Failure extends Error {
  override readonly name = "Failure";
  /** The name that clients see, such as `rejected`, `trapped` or `read_only`. */
  readonly code: string;
  /** The machine's rejection or exception. */
  readonly detail: string;

  constructor(code: string, detail = "", cause?: unknown) {
    super(`${code}: ${detail}`, { cause });
    this.code = code;
    this.detail = detail;
  }
}

/** Something that a machine emitted. */
export interface Event {
  topic: string;
  payload: Uint8Array;
}

/** Keys and timer names are in hexadecimal, which sorts as their bytes do. */
interface State {
  store: Map<string, Uint8Array>;
  deadlines: Map<string, number>;
}

const toHex = (bytes: Uint8Array): string => Buffer.from(bytes).toString("hex");
const fromHex = (hex: string): Uint8Array => new Uint8Array(Buffer.from(hex, "hex"));

/**
 * A machine with its state and a simulated clock. Its methods throw a {@link Failure}.
 *
 * If a handler creates a promise, the method returns a promise too, whatever its declared type. Tests of such a machine
 * must `await` every method.
 */
export class Service {
  /** The events of all successful calls. */
  readonly events: Event[] = [];
  /** The lines that `context.log` wrote. */
  readonly logs: string[] = [];
  #machine: Machine = {};
  #state: State = { store: new Map(), deadlines: new Map() };
  #sequence = 0;
  #clock = 0;
  /** The sum of all advances, with the fractions that the clock does not show. */
  #elapsedNs = 0n;
  #version = 0;
  /** The last operation, while it is running. */
  #pending: Promise<unknown> | undefined;

  /** Starts an empty service and runs the machine's migration. */
  constructor(machine: Machine) {
    void this.upgrade(machine);
  }

  /** Executes a JSON request, and returns the decoded reply. */
  call(request: unknown): unknown {
    return andThen(this.callBytes(encode(request, "message", "request")), fromJson);
  }

  /** Executes a request. */
  callBytes(request: Data): Uint8Array {
    return this.#request("apply", request, WRITE_BYTES_MAX);
  }

  /** Answers a read-only JSON request, and returns the decoded reply. */
  query(request: unknown): unknown {
    return andThen(this.queryBytes(encode(request, "message", "request")), fromJson);
  }

  /** Answers a read-only request. */
  queryBytes(request: Data): Uint8Array {
    return this.#request("query", request, 0);
  }

  /** Returns the stored value of a key. */
  get(key: Data): Uint8Array | undefined {
    return this.#inOrder(() => this.#state.store.get(toHex(toBytes(key)))?.slice());
  }

  /** Activates other code. If its migration fails, the previous code stays active. */
  upgrade(machine: Machine): void | Promise<void> {
    return this.#inOrder(() => {
      this.#sequence++;
      const migrated = this.#run(MIGRATION_BYTES_MAX, this.#version + 1, (context) => activate(machine, context));
      return andThen(migrated, () => {
        this.#machine = machine;
        this.#version++;
      });
    });
  }

  /** Lets time pass and fires the timers that become due. Afterwards, it throws the first failure of their handlers. */
  advance(milliseconds: number): void | Promise<void> {
    if (!Number.isFinite(milliseconds) || milliseconds < 0)
      throw new RangeError(`cannot advance by ${milliseconds} ms`);
    return this.#inOrder(() => {
      this.#elapsedNs += BigInt(Math.floor(milliseconds)) * 1_000_000n + BigInt(Math.round((milliseconds % 1) * 1e6));
      return this.#fireUntil(Number(this.#elapsedNs / 1_000_000n), []);
    });
  }

  #fireUntil(end: number, failures: unknown[]): void | Promise<void> {
    for (let timer = this.#nextTimer(); timer && timer[1] <= end; timer = this.#nextTimer()) {
      const [name, deadline] = timer;
      this.#clock = Math.ceil(deadline);
      this.#sequence++;
      this.#state.deadlines.delete(name);
      const retry = (failure: unknown) => {
        this.#state.deadlines.set(name, this.#clock + TIMER_RETRY_MS);
        failures.push(failure);
      };
      try {
        const handler = (context: Context) => fire(this.#machine, context, toText(fromHex(name)));
        const fired = this.#run(WRITE_BYTES_MAX, this.#version, handler);
        if (fired instanceof Promise) return fired.catch(retry).then(() => this.#fireUntil(end, failures));
      } catch (failure) {
        retry(failure);
      }
    }
    this.#clock = end;
    if (failures.length > 0) throw failures[0];
  }

  /** Starts an operation when the earlier ones have ended. The result may be a promise, as the class describes. */
  #inOrder<T>(operation: () => T | Promise<T>): T {
    const result = this.#pending ? this.#pending.then(operation, operation) : operation();
    if (!(result instanceof Promise)) return result;
    this.#pending = result;
    return result.finally(() => {
      if (this.#pending === result) this.#pending = undefined;
    }) as T;
  }

  #nextTimer(): [name: string, deadline: number] | undefined {
    return [...this.#state.deadlines].sort(([a, x], [b, y]) => x - y || (a < b ? -1 : 1))[0];
  }

  #request(kind: "apply" | "query", request: Data, bytesMax: number): Uint8Array {
    const bounded = (reply: Uint8Array) => {
      if (reply.length > REPLY_BYTES_MAX) throw new Failure("reply_too_large");
      return reply;
    };
    return this.#inOrder(() => {
      if (kind === "apply") this.#sequence++;
      const handler = (context: Context) => andThen(answer(this.#machine, kind, context, toBytes(request)), bounded);
      return this.#run(bytesMax, this.#version, handler);
    });
  }

  #run<T>(bytesMax: number, version: number, handler: (context: Context) => T | Promise<T>): T | Promise<T> {
    const transaction = new Transaction(this.#state, this.#clock, bytesMax, this.logs);
    const sequence = BigInt(this.#sequence);
    const call = { sequence, timeMs: BigInt(START_MS + this.#clock), seed: sequence, version: BigInt(version) };
    const context = new Context(transaction, call);
    const finish = (outcome: () => T) => {
      Context.end(context);
      return this.#commit(transaction, outcome);
    };
    return completeInNode(context, () => handler(context), finish);
  }

  /** Commits the effects of a call only if it has succeeded. */
  #commit<T>(transaction: Transaction, outcome: () => T): T {
    try {
      const result = outcome();
      transaction.require(transaction.deadlines.size <= TIMERS_MAX, "too_many_timers");
      this.#state = transaction;
      for (const event of transaction.events) this.events.push(event);
      return result;
    } catch (error) {
      if (transaction.failure || error instanceof Failure) throw transaction.failure ?? error;
      if (error instanceof Rejection) throw new Failure("rejected", error.message, error);
      throw new Failure("trapped", String(error), error);
    }
  }
}

/** The host of one call. It works on a copy of the state. */
class Transaction implements Host, State {
  readonly store: Map<string, Uint8Array>;
  readonly deadlines: Map<string, number>;
  readonly events: Event[] = [];
  /** An exceeded limit fails the call, even if the machine catches the exception. */
  failure: Failure | undefined;
  readonly #clock: number;
  readonly #bytesMax: number;
  readonly #logs: string[];
  #bytes = 0;

  /** `bytesMax` is 0 in a query. */
  constructor(state: State, clock: number, bytesMax: number, logs: string[]) {
    this.store = new Map(state.store);
    this.deadlines = new Map(state.deadlines);
    this.#clock = clock;
    this.#bytesMax = bytesMax;
    this.#logs = logs;
  }

  get(key: Uint8Array): Uint8Array | null {
    return this.store.get(toHex(key))?.slice() ?? null;
  }

  put(key: Uint8Array, value: Uint8Array): void {
    this.#change(key.length + value.length);
    this.require(key.length <= KEY_BYTES_MAX, "key_too_large");
    this.require(value.length <= VALUE_BYTES_MAX, "value_too_large");
    this.store.set(toHex(key), new Uint8Array(value));
  }

  delete(key: Uint8Array): void {
    this.#change(key.length);
    this.store.delete(toHex(key));
  }

  scan(start: Uint8Array, end: Uint8Array | null, limit: number): Entry[] {
    const [low, high] = [toHex(start), end && toHex(end)];
    const entries = [...this.store].filter(([key]) => key >= low && (high === null || key < high));
    const page: Entry[] = [];
    let size = 0;
    for (const [key, value] of entries.sort(([a], [b]) => (a < b ? -1 : 1))) {
      if (page.length === limit || size > SCAN_BYTES_MAX) break;
      page.push([fromHex(key), value.slice()]);
      size += key.length / 2 + value.length;
    }
    return page;
  }

  emit(topic: string, payload: Uint8Array): void {
    this.#change(topic.length + payload.length);
    this.require(/^[!-~]{1,128}$/.test(topic) && payload.length <= PAYLOAD_BYTES_MAX, "invalid_event");
    this.events.push({ topic, payload: new Uint8Array(payload) });
  }

  setTimer(name: Uint8Array, delayMs: bigint): void {
    this.cancelTimer(name);
    this.deadlines.set(toHex(name), this.#clock + Math.max(Number(delayMs), DELAY_MIN_MS));
  }

  cancelTimer(name: Uint8Array): void {
    this.#change(name.length);
    this.require(name.length <= TIMER_NAME_BYTES_MAX, "key_too_large");
    this.deadlines.delete(toHex(name));
  }

  log(text: Uint8Array): void {
    this.#logs.push(toText(text));
  }

  require(condition: boolean, code: string): void {
    if (!condition) this.failure ??= new Failure(code);
    if (this.failure) throw this.failure;
  }

  #change(size: number): void {
    this.require(this.#bytesMax > 0, "read_only");
    this.#bytes += CHANGE_OVERHEAD + size;
    this.require(this.#bytes <= this.#bytesMax, "writes_too_large");
  }
}
