/** What the types of `types.ts` have besides their check of a request. */

import { Rejection } from "./machine.ts";

/** A value does not fit its type. That rejects a request, but is the machine's bug in a reply. */
export class Mismatch extends Rejection {
  /** Starts with the path of the value. */
  readonly problem: string;

  constructor(problem: string) {
    super(`invalid request: ${problem}`);
    this.problem = problem;
  }
}

/** A JSON Schema of draft 2020-12. */
export type Schema = Record<string, unknown>;

/** The schemas of the named types in a description. */
export type Definitions = Map<string, Schema>;

/** Returns a part of a reply without its undeclared fields, or throws if it does not fit its type. */
export type Fit = (value: unknown, path: string) => unknown;

/** The description of a type. */
export interface Traits {
  /** Refers to named types if it gets definitions to add them to. With `isInline`, it spells out the outermost type. */
  schema: (definitions?: Definitions, isInline?: boolean) => Schema;
  /** Whether the type is known to reject a missing field. */
  isRequired: boolean;
  fit: Fit;
}

const TRAITS = Symbol("traits");
const UNKNOWN: Traits = { schema: () => ({}), isRequired: false, fit: (value) => value };

/** Gives a type its traits, and returns the type. */
export function setTraits<T extends object>(type: T, traits: Traits): T {
  return Object.assign(type, { [TRAITS]: traits });
}

/** Returns the traits of a type. Those of a machine's own function allow any value. */
export function traitsOf(type: object): Traits {
  return (type as { [TRAITS]?: Traits })[TRAITS] ?? UNKNOWN;
}

/** Returns whether a type is a machine's own function. */
export function isOwn(type: object): boolean {
  return !(TRAITS in type);
}
