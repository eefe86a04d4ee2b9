// Shows and edits a value as text or as hex, without ever changing a byte by itself.
import { fromHex, fromText, hidesCharacters, toHex, toText, visible } from "./bytes.js";
import { h, patch } from "./dom.js";
import { size } from "./format.js";
import { indent, isJson } from "./json.js";
import { choice, copyButton, explain, toast } from "./widgets.js";

/** Shows a value on several lines, as it is stored. @param {Uint8Array | string} data */
export const block = (data) => h("pre", { tabindex: 0 }, visible(data, { lines: true }));

/** @param {string} label @param {Uint8Array} initial */
export function viewer(label, initial) {
  let bytes = initial;
  const [content, length] = [h("div"), h("span", "muted")];
  const format = choice(`Format of ${label}`, ["Auto", "Text", "Hex"], () => show(bytes));
  const asText = () => (format.value === "Hex" ? null : toText(bytes));
  /** @param {Uint8Array} value */
  function show(value) {
    bytes = value;
    const text = asText();
    const plain = text !== null && isJson(text) ? indent(text) : (text ?? toHex(bytes.subarray(0, 40_000), " "));
    patch(content, block(format.value === "Text" ? bytes : plain));
    patch(length, size(bytes.length), text === null && format.value === "Auto" && ", in hex");
  }
  show(bytes);
  const copy = copyButton(() => asText() ?? toHex(bytes));
  return { node: h("div", "value", h("div", "tools", h("h3", "", label), length, format, copy), content), show };
}

/** Returns a field for bytes. `read` throws if its hex is invalid. @param {string} label */
export function editor(label, initial = fromText(""), isLine = false) {
  const props = { "aria-label": label, class: "mono", spellcheck: "false", autocomplete: "off" };
  const input = isLine ? h("input", { ...props, placeholder: label }) : h("textarea", { ...props, rows: 8 });
  const format = choice(`Format of ${label}`, ["Text", "Hex"], () => {
    try {
      write(read(), format.value === "Hex");
      if (!isHex || format.value === "Hex") return;
      toast("A text field would change these bytes, so they stay in hex.", true);
    } catch (error) {
      toast(explain(error), true);
    }
    format.value = "Hex";
  });
  let isHex = false;
  const read = () => (isHex ? fromHex(input.value) : fromText(input.value));
  /** @param {Uint8Array} bytes @param {boolean} prefersHex */
  function write(bytes, prefersHex) {
    const text = toText(bytes);
    input.value = text ?? "";
    // A field drops or replaces some line breaks.
    isHex = prefersHex || input.value !== text;
    if (isHex) input.value = toHex(bytes, " ");
  }
  write(initial, hidesCharacters(toText(initial) ?? ""));
  format.value = isHex ? "Hex" : "Text";
  const parts = isLine ? [input, format] : [h("div", "tools", h("h3", "", label), format), input];
  return { node: h("div", isLine ? "line" : "value", parts), input, read };
}
