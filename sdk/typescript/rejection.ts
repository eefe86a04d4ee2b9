/** The exception with which a machine refuses a request. */

import { type Data, toBytes, toText } from "./encoding.ts";
import { encode } from "./json.ts";

/** Rejects a request. The client gets the detail. Any other exception counts as a bug, and fails the call as a trap. */
export class Rejection extends Error {
  override readonly name = "Rejection";
  readonly detail: Uint8Array;

  /** With a status from 400 to 499, an HTTP client gets that status and the JSON form of the body. */
  constructor(...parts: [detail: Data] | [body: unknown, options: { status: number }]);
  constructor(content: unknown, options?: { status: number }) {
    const detail = options?.status === undefined ? (content as Data) : withStatus(options.status, content);
    super(typeof detail === "string" ? detail : toText(detail));
    this.detail = toBytes(typeof detail === "string" ? detail.toWellFormed() : detail);
  }
}

function withStatus(status: number, body: unknown): string {
  if (!Number.isInteger(status) || status < 400 || status > 499) {
    throw new RangeError(`the status of a rejection must be from 400 to 499, but is ${status}`);
  }
  return `{"lockstep.status":${status},"body":${encode(body ?? null, "message", "body")}}`;
}
