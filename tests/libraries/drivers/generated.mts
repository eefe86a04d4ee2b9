/** Calls the bank through the types that openapi-typescript has generated from its /v1/openapi.json. */

import { Client } from "lockstep-client/browser";
import createClient from "openapi-fetch";
import type { paths } from "./bank.mjs";

const bank = createClient<paths>({ baseUrl: process.argv[2] });
const body = { from: "a", to: "b", amount: 5 };
const params = { header: { "Idempotency-Key": "generated" } };
await bank.POST("/v1/call/transfer", { body, params });
await bank.POST("/v1/call/transfer", { body, params });
const { data } = await bank.POST("/v1/query/balance", { body: { account: "b" } });
// @ts-expect-error The amount must be a number.
const { error } = await bank.POST("/v1/call/transfer", { body: { ...body, amount: "5" } });
const code: string | undefined = error?.code;
const balance: number | undefined = data?.balance;

const client = new Client<paths>(process.argv[2]);
const total: number = (await client.query("total")).total;
const after: number = (await client.call("transfer", body)).to;
console.log(JSON.stringify([balance, code, total > 0, after]));

export function mistakes(): void {
  // @ts-expect-error The route is a call.
  client.query("transfer", body);
  // @ts-expect-error The body is missing.
  client.call("transfer");
  // @ts-expect-error The amount must be a number.
  client.call("transfer", { ...body, amount: "5" });
  // @ts-expect-error The balance is a number.
  client.subscribe("balance", { account: "b" }, (result) => result.balance.length);
  client.subscribe("balance", { account: "b" }, (result) => result.balance.toFixed());
}
