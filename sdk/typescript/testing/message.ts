/** A message in the outbox of a test service, and Lockstep's rules for messages and responses. */

import { toText } from "../encoding.ts";
import { fromJson } from "../json.ts";
import { type Header, headersByName, type Sent } from "../messages.ts";
import * as limits from "./limits.ts";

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
  return sizeOf([method, path, ...headers.flat(), body, orderKey, tag]) + limits.HEADER_OVERHEAD * headers.length;
}

/** Returns why Lockstep would refuse a message. */
export function problemOfMessage(sent: Sent, destinations: string[]): string | undefined {
  const [destination, method, path, headers, body, orderKey, tag] = sent;
  if (!destinations.includes(destination)) return `unknown destination "${shown(destination)}"`;
  if (!limits.METHODS.includes(method)) return "the method must be GET, HEAD, POST, PUT, PATCH or DELETE";
  if (sizeOf([path]) > limits.PATH_BYTES_MAX) return "the path is longer than 4 KiB";
  if (!/^($|\?|\/(?!\/))/.test(path)) return "the path must be empty, or start with one / or with ?";
  if (/[^!-~]|[#\\]/.test(path)) return "the path has a character that must be percent-encoded";
  if (hasDotSegment(path)) return "the path must not have the segment . or ..";
  if (!fit(headers)) return "a message may have 64 headers of 16 KiB in total";
  for (const [name, value] of headers) {
    if (!/^[\w!#$%&'*+.^`|~-]+$/.test(name)) return "a header has an invalid name";
    if (isReserved(name.toLowerCase())) return "a header is reserved, such as Host, Content-Length or Idempotency-Key";
    if (/[^\t -~\x80-\uffff]/.test(value)) return "a header's value has a line break or another control character";
  }
  if (body.length > limits.BODY_BYTES_MAX) return "the body is larger than 256 KiB";
  if (Math.max(tag.length, orderKey.length) > limits.TAG_BYTES_MAX) {
    return "the tag or the order key is larger than 4 KiB";
  }
  return undefined;
}

/** Returns why a response could not reach a machine. */
export function problemOfResponse(status: number, headers: Header[], body: Uint8Array): string | undefined {
  if (!Number.isInteger(status) || status < limits.STATUS_MIN || status > limits.STATUS_MAX) {
    return "the status must be from 100 to 999";
  }
  if (!fit(headers)) return "an answer may have 64 headers of 16 KiB in total";
  return body.length > limits.BODY_BYTES_MAX ? "the answer is larger than 256 KiB" : undefined;
}

/** Returns the start of an unknown name, as a failure shows it. */
export function shown(name: string): string {
  return name.slice(0, new TextEncoder().encodeInto(name, new Uint8Array(limits.NAME_BYTES_MAX + 1)).read);
}

function isReserved(name: string): boolean {
  return limits.RESERVED_HEADERS.includes(name) || limits.RESERVED_PREFIXES.some((prefix) => name.startsWith(prefix));
}

function hasDotSegment(target: string): boolean {
  const encoded = /%([\da-f]{2})/i;
  let path = target.replace(/\?.*/, "");
  while (encoded.test(path)) path = path.replace(encoded, (_, hex) => String.fromCharCode(Number.parseInt(hex, 16)));
  return path.split(/[/\\;?#\0]/).some((segment) => segment === "." || segment === "..");
}

function fit(headers: Header[]): boolean {
  return headers.length <= limits.HEADERS_MAX && sizeOf(headers.flat()) <= limits.HEADER_BYTES_MAX;
}

function sizeOf(parts: (string | Uint8Array)[]): number {
  return parts.reduce((size, part) => size + Buffer.byteLength(part), 0);
}
