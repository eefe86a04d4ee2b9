/** Attaches JSON Schemas to the types of `types.ts`. A schema is built only when the machine describes itself. */

/** A JSON Schema of draft 2020-12. */
export type Schema = Record<string, unknown>;

const SCHEMA = Symbol("schema");
const REQUIRED = Symbol("required");

type Described = { [SCHEMA]?: () => Schema; [REQUIRED]?: boolean };

/** Gives a type its schema, and returns the type. */
export function setSchema<T extends object>(type: T, schema: () => Schema, required = true): T {
  (type as Described)[SCHEMA] = schema;
  (type as Described)[REQUIRED] = required;
  return type;
}

/** Returns the schema of a type. That of a machine's own function allows any value. */
export function schemaOf(type: object): Schema {
  return (type as Described)[SCHEMA]?.() ?? {};
}

/** Returns whether a type is known to reject a missing field. */
export function isRequired(type: object): boolean {
  return (type as Described)[REQUIRED] ?? false;
}
