// The state browser on a key-value service.
import assert from "node:assert/strict";
import { agree, all, column, field, go, polled, press, shows } from "../harness.mjs";

const hex = (text) => Buffer.from(text).toString("hex");

export default async function (t) {
  const { url, cli } = await t.dev("kv");
  const put = (keyHex, valueHex) => cli("kv", "put", "--hex", keyHex, valueHex);
  const get = async (key) => JSON.parse(await cli("kv", "get", "--hex", hex(key), "-o", "json")).valueHex;
  const page = await t.open(url, "state");
  const [prefix, value, shown] = [field(page, "Key prefix"), field(page, "Value"), all(page, ".detail pre")];

  await t.test("markup, escapes and binary data stay text", async () => {
    await shows(all(page, ".list"), "No keys");
    await put(hex("<img src=x onerror=alert(1)>"), hex("<script>alert(1)</script>"));
    await put(hex("a\x1b[31m\u202e\u200b "), hex("\ufeffone\r\ntwo\0"));
    await put("ff0041", "c328");
    await shows(column(page, 1), ["<img src=x onerror=alert(1)>", "a\\x1b[31m\\u{202e}\\u{200b}\\x20", "\\xff\\x00A"]);
    await shows(column(page, 2), ["<script>alert(1)</script>", "\\u{feff}one\\r\\ntwo\\x00", "\\xc3("]);
    await press(page, "<img src=x onerror=alert(1)>");
    await shows(shown, "<script>alert(1)</script>");
    assert.equal(await page.locator("main :is(img, script)").count(), 0);
    for (const key of ["ArrowDown", "ArrowDown", "Enter"]) await page.keyboard.press(key);
    await shows(shown, "c3 28");
  });

  await t.test("JSON is indented without a change to its numbers", async () => {
    await put(hex("json"), hex('{"id":12345678901234567890,"price":1.10,"a":["x,\\"{",{}]}'));
    await press(page, "json");
    await shows(shown, '{\n  "id": 12345678901234567890,\n  "price": 1.10,\n  "a": [\n    "x,\\"{",\n    {}\n  ]\n}');
    await t.look(page, "state");
  });

  await t.test("a value with CR LF is edited as hex", async () => {
    await put(hex("lines"), hex("a\r\nb"));
    await press(page, "lines");
    await press(page, "Edit");
    await field(page, "Format of Value").selectOption("Text");
    await shows(page.locator("#toast"), /stay in hex/);
    assert.equal(await value.inputValue(), "61 0d 0a 62");
    await value.fill("61 0d 0a f");
    await press(page, "Save");
    await shows(all(page, ".notice"), /pairs of the digits/);
    await value.fill("61 0d 0a ff");
    await press(page, "Save");
    await agree(page, "Change key");
    await shows(shown, "61 0d 0a ff");
    assert.equal(await get("lines"), "610d0aff");
  });

  await t.test("an edit fails if the key has changed, and keeps the typed text", async () => {
    await put(hex("guarded"), hex("first"));
    await press(page, "guarded");
    await press(page, "Edit");
    await value.fill("mine");
    await put(hex("guarded"), hex("theirs"));
    await shows(column(page, 2), /theirs/);
    assert.equal(await page.locator(":focus").inputValue(), "mine");
    await press(page, "Save");
    await t.look(page, "state-confirm");
    await agree(page, "Change key");
    await shows(all(page, "[role=alert]"), /has changed meanwhile.*Present valuetheirs/);
    assert.equal(await get("guarded"), hex("theirs"));
    await t.look(page, "state-conflict");
    await press(page, "Save");
    await agree(page, "Change key");
    await shows(shown, "mine");
  });

  await t.test("a new key replaces none, and a deletion needs a confirmation", async () => {
    await press(page, "New key");
    for (const name of ["guarded", "new"]) {
      await field(page, "Key").fill(name);
      await press(page, "Save");
      await agree(page, "Create key");
      await shows(all(page, ".detail"), name === "new" ? /^newEditDeleteValue0 B/ : /already exists/);
    }
    await press(page, "Delete");
    await page.keyboard.press("Escape");
    assert.deepEqual([await get("guarded"), await get("new")], [hex("mine"), ""]);
    await press(page, "Delete");
    await agree(page, "Delete key");
    await shows(all(page, ".detail"), /does not exist/);
    await assert.rejects(get("new"), { code: 3 });
  });

  const keys = Array.from({ length: 250 }, (_, index) => `page/${String(index).padStart(3, "0")}`);
  await t.test("pages go forwards and back within a prefix", async () => {
    const write = (key) => fetch(`${url}api/keys/write`, { method: "POST", body: JSON.stringify({ key, value: key }) });
    for (let at = 0; at < keys.length; at += 25) await Promise.all(keys.slice(at, at + 25).map(write));
    await prefix.fill("page/");
    await shows(column(page, 1), keys.slice(0, 100));
    for (const [name, start] of [
      ["Next", 100],
      ["Next", 200],
      ["Previous", 100],
    ]) {
      await press(page, name);
      await shows(column(page, 1), keys.slice(start, start + 100));
      assert.equal(await page.getByRole("button", { name: "Next" }).isDisabled(), start === 200);
    }
  });

  await t.test("a poll keeps the selection and the scroll position, and another tab keeps the filter", async () => {
    const list = all(page, ".list");
    await list.evaluate((node) => {
      node.scrollTop = 500;
      getSelection().selectAllChildren(node.querySelectorAll("td code")[40]);
    });
    await put(hex(keys[121]), hex("changed"));
    await shows(column(page, 2), /changed/);
    await polled(page, "keys");
    assert.deepEqual(await list.evaluate((node) => [node.scrollTop, `${getSelection()}`]), [500, keys[120]]);
    await go(page, "Overview");
    await page.goBack();
    assert.equal(await prefix.inputValue(), "page/");
  });
}
