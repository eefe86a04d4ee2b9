/**
 * Makes `async` functions behave as the language specifies, after the build has compiled them to generators.
 *
 * esbuild's own helpers for async generators abandon a `finally` block at its first `await`, and lose items if two
 * loops share a generator. The build calls the ones here in their place.
 */

type Method = "next" | "throw" | "return";
type Result = IteratorResult<unknown>;
/** A compiled body yields an instance of this class of esbuild for an `await`. */
type AwaitClass = new () => { 0: unknown };

/** The operand of a `yield*`. */
class Delegate {
  readonly #iterator: AsyncIterator<unknown, unknown, unknown> | Iterator<unknown, unknown, unknown>;

  constructor(items: Partial<AsyncIterable<unknown>> & Iterable<unknown>) {
    this.#iterator = items[Symbol.asyncIterator]?.() ?? items[Symbol.iterator]();
  }

  async resume(method: Method, value: unknown): Promise<Result> {
    if (this.#iterator[method]) return this.#iterator[method](value);
    if (method === "return") return { value, done: true };
    await this.#iterator.return?.();
    throw new TypeError(`the iterator has no ${method} method`);
  }
}

class AsyncGenerator {
  readonly #Await: AwaitClass;
  readonly #body: Generator;
  /** Starts each step that was asked for. The first one is running. */
  readonly #queue: (() => void)[] = [];
  #delegate: Delegate | undefined;

  constructor(Await: AwaitClass, body: Generator) {
    this.#Await = Await;
    this.#body = body;
  }

  next(value: unknown): Promise<Result> {
    return this.#enqueue("next", value);
  }

  throw(error: unknown): Promise<Result> {
    return this.#enqueue("throw", error);
  }

  return(value: unknown): Promise<Result> {
    return this.#enqueue("return", value);
  }

  [Symbol.asyncIterator](): this {
    return this;
  }

  get [Symbol.toStringTag](): string {
    return "AsyncGenerator";
  }

  #enqueue(method: Method, value: unknown): Promise<Result> {
    return new Promise((resolve, reject) => {
      const startNext = () => {
        this.#queue.shift();
        this.#queue[0]?.();
      };
      const start = () => this.#resume(method, value).then(resolve, reject).then(startNext);
      if (this.#queue.push(start) === 1) start();
    });
  }

  /** Runs the body to its next `yield` or to its end. */
  async #resume(method: Method, value: unknown): Promise<Result> {
    try {
      if (method === "return") value = await value;
    } catch (error) {
      [method, value] = ["throw", error];
    }
    for (;;) {
      if (this.#delegate) {
        try {
          const step = await this.#delegate.resume(method, value);
          value = await step.value;
          if (!step.done) return { value, done: false };
          if (method === "throw") method = "next";
        } catch (error) {
          [method, value] = ["throw", error];
        }
        this.#delegate = undefined;
      }
      const step: Result = this.#body[method](value);
      method = "next";
      value = undefined;
      try {
        if (step.value instanceof this.#Await) value = await step.value[0];
        else if (step.value instanceof Delegate) this.#delegate = step.value;
        else return { value: await step.value, done: step.done };
      } catch (error) {
        [method, value] = ["throw", error];
      }
    }
  }
}

function* yieldStar(items: Iterable<unknown>): Generator {
  return yield new Delegate(items);
}

Object.assign(globalThis, { lockstepAsync: { AsyncGenerator, yieldStar } });

// Libraries ask a function for its kind. They pass a callback to an ordinary one, which an async function never calls.

/** Matches the parameters of a compiled function, and the call that is its whole body. */
const COMPILED = /^[^(\n]*\((?:[^()]|\([^()]*\))*\) (?:=> |\{\s*return )__async(Generator)?\(/;
const { bind, toString: sourceOf } = Function.prototype;
const targets = new WeakMap<object, unknown>();

function defineKind(name: string): { name: string } {
  function refuse(): never {
    throw new EvalError("a state machine cannot generate async code");
  }
  const isInstance = (value: unknown) => kindOf(value) === refuse;
  return Object.defineProperties(refuse, { name: { value: name }, [Symbol.hasInstance]: { value: isInstance } });
}

const KINDS = ["AsyncFunction", "AsyncGeneratorFunction"].map(defineKind);

function kindOf(value: unknown): { name: string } | undefined {
  if (typeof value !== "function") return undefined;
  const match = COMPILED.exec(sourceOf.call(value));
  return match ? KINDS[match[1] ? 1 : 0] : kindOf(targets.get(value));
}

/** Gives all functions a computed property, which each can override by an assignment. */
function compute(key: PropertyKey, valueFor: (target: unknown) => unknown): void {
  Object.defineProperty(Function.prototype, key, {
    configurable: true,
    get() {
      return valueFor(this);
    },
    set(value) {
      Object.defineProperty(this, key, { value, configurable: true, enumerable: true, writable: true });
    },
  });
}

compute("constructor", (target) => kindOf(target) ?? Function);
compute(Symbol.toStringTag, (target) => kindOf(target)?.name);
Function.prototype.bind = function (...values) {
  const bound = Reflect.apply(bind, this, values);
  targets.set(bound, this);
  return bound;
};

export {};
