/** A message in the outbox of a test service, and Lockstep's rules for messages and responses. */

import { toText } from "../encoding.ts";
import { fromJson } from "../json.ts";
import { type Header, headersByName, type Sent } from "../messages.ts";

const PATH_BYTES_MAX = 4 << 10;
const TAG_BYTES_MAX = 4 << 10;
const HEADERS_MAX = 64;
const HEADER_BYTES_MAX = 16 << 10;
const BODY_BYTES_MAX = 256 << 10;
const RESERVED = new RegExp(
  "^(connection|content-length|expect|forwarded|host|idempotency-key|keep-alive|te|trailer|transfer-encoding|" +
    "upgrade|x-original-url|x-rewrite-url|proxy-.*|x-forwarded-.*)$",
  "i",
);

/** What a machine has sent. */
export class Message {
  readonly id: number;
  readonly destination: string;
  readonly method: string;
  readonly path: string;
  /** The names are in lower case. */
  readonly headers: Record<string, string>;
  readonly body: Uint8Array;
  readonly orderKey: string;
  readonly tag: string;

  constructor(id: number, [destination, method, path, headers, body, orderKey, tag]: Sent) {
    this.id = id;
    this.destination = destination;
    this.method = method;
    this.path = path;
    this.headers = headersByName(headers);
    this.body = new Uint8Array(body);
    this.orderKey = toText(orderKey);
    this.tag = toText(tag);
  }

  /** Returns the decoded body. */
  json(): unknown {
    return fromJson(this.body);
  }
}

/** Returns what a message adds to the writes of its call. */
export function sizeOfMessage([, method, path, headers, body, orderKey, tag]: Sent): number {
  return sizeOf([method, path, ...headers.flat(), body, orderKey, tag]) + 8 * headers.length;
}

/** Returns why Lockstep would refuse a message. */
export function problemOfMessage(sent: Sent, destinations: string[]): string | undefined {
  const [destination, method, path, headers, body, orderKey, tag] = sent;
  if (!destinations.includes(destination)) return `unknown destination "${destination.slice(0, 64)}"`;
  if (!/^(GET|HEAD|POST|PUT|PATCH|DELETE)$/.test(method))
    return "the method must be GET, HEAD, POST, PUT, PATCH or DELETE";
  if (sizeOf([path]) > PATH_BYTES_MAX) return "the path is longer than 4 KiB";
  if (!/^($|\?|\/(?!\/))/.test(path)) return "the path must be empty, or start with one / or with ?";
  if (/[^!-~]|[#\\]/.test(path)) return "the path has a character that must be percent-encoded";
  if (hasDotSegment(path)) return "the path must not have the segment . or ..";
  if (!fit(headers)) return "a message may have 64 headers of 16 KiB in total";
  for (const [name, value] of headers) {
    if (!/^[\w!#$%&'*+.^`|~-]+$/.test(name)) return "a header has an invalid name";
    if (RESERVED.test(name)) return "a header is reserved, such as Host, Content-Length or Idempotency-Key";
    if (/[^\t -~\x80-\uffff]/.test(value)) return "a header's value has a line break or another control character";
  }
  if (body.length > BODY_BYTES_MAX) return "the body is larger than 256 KiB";
  if (Math.max(tag.length, orderKey.length) > TAG_BYTES_MAX) return "the tag or the order key is larger than 4 KiB";
  return undefined;
}

/** Returns why a response could not reach a machine. */
export function problemOfResponse(status: number, headers: Header[], body: Uint8Array): string | undefined {
  if (!Number.isInteger(status) || status < 100 || status > 999) return "the status must be from 100 to 999";
  if (!fit(headers)) return "an answer may have 64 headers of 16 KiB in total";
  return body.length > BODY_BYTES_MAX ? "the answer is larger than 256 KiB" : undefined;
}

function hasDotSegment(target: string): boolean {
  const encoded = /%([\da-f]{2})/i;
  let path = target.replace(/\?.*/, "");
  while (encoded.test(path)) path = path.replace(encoded, (_, hex) => String.fromCharCode(Number.parseInt(hex, 16)));
  return path.split(/[/\\;?#\0]/).some((segment) => segment === "." || segment === "..");
}

function fit(headers: Header[]): boolean {
  return headers.length <= HEADERS_MAX && sizeOf(headers.flat()) <= HEADER_BYTES_MAX;
}

function sizeOf(parts: (string | Uint8Array)[]): number {
  return parts.reduce((size, part) => size + Buffer.byteLength(part), 0);
}
