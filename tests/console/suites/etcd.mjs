// The console of a service with etcd's API.
import assert from "node:assert/strict";
import { all, column, go, press, shows } from "../harness.mjs";

export default async function (t) {
  const { url, addresses } = await t.dev("etcd", { builtin: "Etcd" });
  const page = await t.open(url, "state");

  await t.test("its keys are read-only", async () => {
    const body = JSON.stringify({ key: btoa("/registry/a"), value: btoa("k8s\0\xff") });
    assert((await fetch(`http://${addresses[0]}/v3/kv/put`, { method: "POST", body })).ok);
    await shows(column(page, 2), "k8s\\x00\\xff");
    await press(page, "/registry/a");
    await shows(all(page, ".detail"), /use etcdctl.*6b 38 73 00 ff/);
    assert.equal(await page.getByRole("button", { name: /Edit|Delete|New key/ }).count(), 0);
  });

  await t.test("its keys stay visible once authentication is enabled", async () => {
    for (const [path, request] of [
      ["kv/put", { key: btoa("/registry/a"), value: btoa("protected") }],
      ["auth/user/add", { name: "root", password: "secret" }],
      ["auth/user/grant", { user: "root", role: "root" }],
      ["auth/enable", {}],
    ]) {
      assert((await fetch(`http://${addresses[0]}/v3/${path}`, { method: "POST", body: JSON.stringify(request) })).ok);
    }
    await page.reload();
    await shows(column(page, 2), "protected");
  });

  await t.test("its reads are charted, and it has no other tabs", async () => {
    await go(page, "Overview");
    await page.getByLabel("Send test reads").check();
    await shows(all(page, ".legend"), /reads [1-9]/);
    await page.goto(`${url}#/timers`);
    await shows(all(page, ".empty"), /Only a WebAssembly/);
  });
}
