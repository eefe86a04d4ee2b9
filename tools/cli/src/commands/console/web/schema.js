// Builds a form from a JSON Schema. The form writes JSON text directly, so a number is sent as it was typed.
// A part of a schema that has no control of its own gets a field for JSON. The state machine checks the limits.
/** @import { Field, Schema } from "./types.js" */
import { visible } from "./bytes.js";
import { h } from "./dom.js";
import { isJson } from "./json.js";
import { button, choice } from "./widgets.js";

const INTEGER = "-?(0|[1-9][0-9]*)";
const PATTERNS = new Map(Object.entries({ integer: INTEGER, number: `${INTEGER}([.][0-9]+)?([eE][+\\-]?[0-9]+)?` }));
/** The depth at which a recursive schema ends in a field for JSON. */
const DEPTH_MAX = 5;

/** @param {unknown} value */
const literal = (value) => (typeof value === "bigint" ? `${value}` : JSON.stringify(value));

/** @param {string} label @param {boolean} required */
export function jsonField(label, required, rows = 2) {
  const node = h("textarea", {
    "aria-label": label,
    class: "mono",
    placeholder: "JSON",
    spellcheck: "false",
    required,
    rows,
  });
  const read = () => node.value.trim() || undefined;
  node.oninput = () => node.setCustomValidity(isJson(read() ?? "0") ? "" : "This is not valid JSON.");
  return { node, read };
}

/** @param {Schema | undefined} root @param {Record<string, Schema>} definitions @returns {Field} */
export function schemaForm(root, definitions) {
  /** Follows references, and separates null from the other values. @param {Schema | undefined} start */
  function resolve(start) {
    let [schema, isNullable] = [{ ...start }, false];
    for (let step = 0; step < 16; step++) {
      const { $ref, allOf, anyOf, oneOf, ...rest } = schema;
      const all = anyOf ?? oneOf ?? [];
      const variants = all.filter((variant) => variant.type !== "null");
      isNullable ||= variants.length < all.length || [schema.type].flat().includes("null");
      const named = $ref && definitions[$ref.replace("#/$defs/", "")];
      const inner = named || (allOf?.length === 1 && allOf[0]) || (variants.length === 1 && variants[0]);
      if (!inner) break;
      schema = { ...inner, ...rest };
    }
    const types = [schema.type ?? []].flat().filter((type) => type !== "null");
    return { schema, isNullable, type: types.length === 1 ? types[0] : "" };
  }

  /**
   * @param {Schema | undefined} start @param {string} label @param {boolean} isRequired @param {number} depth
   * @returns {Field}
   */
  function field(start, label, isRequired, depth) {
    const { schema, isNullable, type } = resolve(start);
    const required = isRequired && !isNullable;
    const variants = (schema.anyOf ?? schema.oneOf)?.filter((variant) => variant.type !== "null");
    const values = "const" in schema ? [schema.const] : (schema.enum ?? (type === "boolean" ? [false, true] : null));
    if (values || schema.type === "null") {
      const options = [...(required ? [] : [undefined]), ...(values ?? []).map(literal)];
      const names = options.map((option) => option?.replace(/^"(.+)"$/, "$1") ?? (isRequired ? "null" : "not set"));
      const node = choice(label, names);
      return { node, read: () => options[node.selectedIndex] };
    }
    if (type === "string" || PATTERNS.has(type)) {
      const placeholder = type + (schema.default === undefined ? "" : `, by default ${literal(schema.default)}`);
      const pattern = PATTERNS.get(type);
      const node = h("input", {
        "aria-label": label,
        class: "mono",
        placeholder,
        pattern,
        required: required && !!pattern,
      });
      const text = () => (pattern ? node.value || undefined : literal(node.value));
      return { node, read: () => (node.value || required ? text() : undefined) };
    }
    const isRecord = type === "object" && (schema.properties || schema.additionalProperties === false);
    const isList = type === "array" && schema.items && !schema.prefixItems;
    if (depth > DEPTH_MAX || !(variants || isRecord || isList)) return jsonField(label, required);
    if (!required)
      return oneOf(label, ["not set", "set"], (index) => index && field(flat(schema, type), label, true, depth));
    if (variants) {
      const names = variants.map((variant, index) => {
        const { schema: it, type } = resolve(variant);
        const tag = Object.values(it.properties ?? {}).find((property) => "const" in Object(property))?.const;
        return String(it.title ?? it.const ?? tag ?? it.required?.[0] ?? (type || index + 1));
      });
      // Properties beside the variants belong to each of them.
      return oneOf(label, names, (index) =>
        field(merge(schema, resolve(variants[index]).schema), label, true, depth + 1),
      );
    }
    return isRecord ? record(schema, label, depth) : array(schema.items, label, depth);
  }

  /** @param {Schema} schema @param {string} label @param {number} depth @returns {Field} */
  function record({ properties = {}, required = [] }, label, depth) {
    const names = [...new Set([...required, ...Object.keys(properties)])];
    const fields = names.map((name) => field(properties[name], name, required.includes(name), depth + 1));
    const rows = names.map((name, index) => {
      const { description } = resolve(properties[name]).schema;
      const caption = h(
        "div",
        "",
        h("code", "", visible(name)),
        !required.includes(name) && h("small", "", " optional"),
      );
      return [
        caption,
        h("div", "", fields[index].node, description && h("small", "", visible(description, { lines: true }))),
      ];
    });
    const members = () =>
      names.flatMap((name, index) => {
        const value = fields[index].read() ?? (required.includes(name) ? "null" : undefined);
        return value ? [`${literal(name)}:${value}`] : [];
      });
    return {
      node: h("div", { class: "record", role: "group", "aria-label": label }, rows),
      read: () => `{${members()}}`,
    };
  }

  /** @param {Schema | undefined} schema @param {string} label @param {number} depth @returns {Field} */
  function array(schema, label, depth) {
    /** @type {Set<Field>} */
    const items = new Set();
    const add = button("Add item", () => {
      const item = field(schema, `Item of ${label}`, true, depth + 1);
      const remove = button("Remove", () => {
        items.delete(item);
        line.remove();
        add.focus();
      });
      const line = h("div", "line", item.node, remove);
      items.add(item);
      add.before(line);
      line.querySelector("input")?.focus();
    });
    return { node: h("div", "stack", add), read: () => `[${Array.from(items, (item) => item.read() ?? "null")}]` };
  }

  return field(root, "Request", true, 0);
}

/** Returns a schema without null. @param {Schema} schema @param {string} type @returns {Schema} */
const flat = (schema, type) => ({
  ...schema,
  type,
  oneOf: undefined,
  anyOf: (schema.anyOf ?? schema.oneOf)?.filter((variant) => variant.type !== "null"),
});

/** @param {Schema} outer @param {Schema} variant @returns {Schema} */
function merge({ type, properties, required = [] }, variant) {
  if (!properties) return { type, ...variant };
  const all = [...required, ...(variant.required ?? [])];
  return { type, ...variant, properties: { ...properties, ...variant.properties }, required: all };
}

/**
 * Builds only the chosen field.
 * @param {string} label @param {string[]} names @param {(index: number) => Field | 0} build
 */
function oneOf(label, names, build) {
  let chosen = build(0);
  const select = choice(`Kind of ${label}`, names, () => {
    chosen = build(select.selectedIndex);
    while (select.nextSibling) select.nextSibling.remove();
    if (chosen) select.after(chosen.node);
  });
  return {
    node: h("div", "stack", select, chosen ? chosen.node : null),
    read: () => (chosen ? chosen.read() : undefined),
  };
}
