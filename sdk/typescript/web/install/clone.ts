/** Adds `structuredClone`. The packages for it lose holes and shared buffers, or need random numbers to load. */

const ERRORS = [EvalError, RangeError, ReferenceError, SyntaxError, TypeError, URIError];
const BOXES = [BigInt, Boolean, Number, String];
const UNCLONEABLE =
  /^(Symbol|Promise|Weak(Map|Set|Ref)|FinalizationRegistry|SharedArrayBuffer|URL(SearchParams)?|(Async)?Generator|.* Iterator)$/;

type Copies = Map<unknown, object>;

function structuredClone(value: unknown, options?: { transfer?: Iterable<ArrayBuffer> }): unknown {
  const moved = [...(options?.transfer ?? [])];
  if (!moved.every((buffer) => buffer instanceof ArrayBuffer))
    throw new TypeError("only an ArrayBuffer can be transferred");
  const copy = clone(value, new Map());
  for (const buffer of moved) buffer.transfer(0);
  return copy;
}

function clone<T>(value: T, copies: Copies): T {
  if (typeof value === "function" || typeof value === "symbol") refuse(`a ${typeof value}`);
  if (typeof value !== "object" || value === null) return value;
  if (copies.has(value)) return copies.get(value) as T;
  const copy = create(value, copies);
  copies.set(value, copy);
  const copyProperty = (key: string, enumerable: boolean) => {
    const item = clone(Reflect.get(value, key), copies);
    Object.defineProperty(copy, key, { value: item, configurable: true, enumerable, writable: true });
  };
  if (Array.isArray(copy) || copy.constructor === Object) {
    for (const key of Object.keys(value)) copyProperty(key, true);
  } else if (value instanceof Map && copy instanceof Map) {
    for (const [key, item] of value) copy.set(clone(key, copies), clone(item, copies));
  } else if (value instanceof Set && copy instanceof Set) {
    for (const item of value) copy.add(clone(item, copies));
  } else if (value instanceof Error) {
    for (const key of ["message", "stack", "cause"]) if (Object.hasOwn(value, key)) copyProperty(key, false);
  }
  return copy as T;
}

/** Returns a copy without the parts that may refer back to it. */
function create(value: object, copies: Copies): object {
  if (Object.getPrototypeOf(value) === Object.prototype) return {};
  if (Array.isArray(value)) return new Array(value.length);
  if (value instanceof Map) return new Map();
  if (value instanceof Set) return new Set();
  if (value instanceof Date) return new Date(value.getTime());
  if (value instanceof RegExp) return new RegExp(value.source, value.flags);
  if (value instanceof Error) return new (ERRORS.find(({ name }) => name === value.name) ?? Error)();
  if (value instanceof ArrayBuffer) return value.resizable ? refuse("a resizable ArrayBuffer") : value.slice(0);
  if (BOXES.some((box) => value instanceof box)) return Object(value.valueOf());
  const kind = Object.prototype.toString.call(value).slice(8, -1);
  if (!ArrayBuffer.isView(value)) return UNCLONEABLE.test(kind) ? refuse(`an instance of ${kind}`) : {};
  const View = Reflect.get(globalThis, kind);
  return new View(clone(value.buffer, copies), value.byteOffset, value.byteLength / (View.BYTES_PER_ELEMENT ?? 1));
}

function refuse(what: string): never {
  throw new DOMException(`${what} could not be cloned`, "DataCloneError");
}

Object.assign(globalThis, { structuredClone });

export {};
