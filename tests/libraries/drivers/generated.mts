/** Calls the bank through the types that openapi-typescript has generated from its /v1/openapi.json. */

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
console.log(JSON.stringify([balance, code]));
