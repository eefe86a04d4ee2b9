/** Types that check the fields of a request at run time, and from which the compiler infers their static types. */

import { Rejection } from "./machine.ts";
import { isRequired, type Schema, schemaOf, setSchema } from "./schema.ts";

/** Returns the value if it has the type, and rejects the request otherwise. `path` names the value in the message. */
export type Type<T> = (value: unknown, path: string) => T;

/** The types of an object's fields. */
export type Fields = Record<string, Type<unknown>>;

/** The object that has these fields. */
export type Shape<F extends Fields> = { [Name in keyof F]: ReturnType<F[Name]> };

function invalid(path: string, problem: string): never {
  throw new Rejection(`invalid request: ${path} ${problem}`);
}

function mismatch(value: unknown, path: string, expected: string): never {
  invalid(path, value === undefined ? "is missing" : `must be ${expected}`);
}

/** Any JSON value. */
export const json: Type<unknown> = (value, path) => (value !== undefined ? value : mismatch(value, path, "JSON"));

/** A string. */
export const string: Type<string> = (value, path) =>
  typeof value === "string" ? value : mismatch(value, path, "a string");

/** `true` or `false`. */
export const boolean: Type<boolean> = (value, path) =>
  typeof value === "boolean" ? value : mismatch(value, path, "true or false");

/** A floating-point number. An integer that it would round is rejected. */
export const number: Type<number> = (value, path) => {
  if (typeof value !== "bigint") return Number.isFinite(value) ? Number(value) : mismatch(value, path, "a number");
  const rounded = Number(value);
  // JavaScript clients write a large number with its shortest digits, followed by zeros.
  const isKept = Number.isFinite(rounded) && (BigInt(rounded) === value || String(rounded) === String(value));
  return isKept ? rounded : invalid(path, "has more digits than a number can hold");
};

/** An integer that a `number` holds exactly. */
export const integer: Type<number> = (value, path) =>
  Number.isSafeInteger(value) ? Number(value) : mismatch(value, path, "an integer between -2^53 and 2^53");

/** An integer of any size. */
export const bigint: Type<bigint> = (value, path) => {
  if (typeof value === "bigint") return value;
  return Number.isSafeInteger(value) ? BigInt(Number(value)) : mismatch(value, path, "an integer");
};

setSchema(json, () => ({}));
setSchema(string, () => ({ type: "string" }));
setSchema(boolean, () => ({ type: "boolean" }));
setSchema(number, () => ({ type: "number", format: "double" }));
setSchema(integer, () => ({ type: "integer", format: "int64", minimum: 1 - 2 ** 53, maximum: 2 ** 53 - 1 }));
setSchema(bigint, () => ({ type: "integer" }));

/** One of these strings. */
export function oneOf<const T extends string>(...choices: T[]): Type<T> {
  const check: Type<T> = (value, path) =>
    choices.includes(value as T) ? (value as T) : mismatch(value, path, `one of: ${choices.join(", ")}`);
  return setSchema(check, () => ({ type: "string", enum: choices }));
}

/** The same type with more keywords in its schema, such as a `description`. They check nothing. */
export function annotated<T>(type: Type<T>, keywords: Schema): Type<T> {
  return setSchema(type.bind(null), () => ({ ...schemaOf(type), ...keywords }), isRequired(type));
}

/** A value that may be missing or `null`. */
export function optional<T>(type: Type<T>): Type<T | undefined> {
  const check: Type<T | undefined> = (value, path) =>
    value === undefined || value === null ? undefined : type(value, path);
  return setSchema(check, () => ({ anyOf: [schemaOf(type), { type: "null" }] }), false);
}

/** An array. */
export function array<T>(item: Type<T>): Type<T[]> {
  const check: Type<T[]> = (value, path) =>
    Array.isArray(value) ? value.map((v, index) => item(v, `${path}[${index}]`)) : mismatch(value, path, "an array");
  return setSchema(check, () => ({ type: "array", items: schemaOf(item) }));
}

/** An object with these fields and no others. */
export function object<F extends Fields>(fields: F): Type<Shape<F>> {
  const types = Object.entries(fields);
  const check: Type<Shape<F>> = (value, path) => {
    if (typeof value !== "object" || value === null || Array.isArray(value)) return mismatch(value, path, "an object");
    for (const name of Object.keys(value)) {
      if (!Object.hasOwn(fields, name)) invalid(`${path}.${name}`, "is not a known field");
    }
    const shape: Record<string, unknown> = {};
    for (const [name, type] of types) {
      shape[name] = type(Object.hasOwn(value, name) ? Reflect.get(value, name) : undefined, `${path}.${name}`);
    }
    return shape as Shape<F>;
  };
  return setSchema(check, () => ({
    type: "object",
    properties: Object.fromEntries(types.map(([name, type]) => [name, schemaOf(type)])),
    required: types.filter(([, type]) => isRequired(type)).map(([name]) => name),
    additionalProperties: false,
  }));
}
