/** The requests that a machine sends to the outside, and their answers. */

import { type Data, toBytes, toText } from "./encoding.ts";
import { encode, fromJson } from "./json.ts";

/** A header's name and value. */
export type Header = [name: string, value: string];

/** The part of `URLSearchParams` that identifies it. Naming the class would add its code to every machine. */
interface Form {
  getAll(name: string): string[];
  sort(): void;
}

/** The headers and the body of a request or a response. */
export interface Content {
  headers?: Record<string, string> | Iterable<Header>;
  body?: Data;
  /** Becomes the body, with the `Content-Type` `application/json` unless `headers` has another. */
  json?: unknown;
}

/** An HTTP request to a destination. */
export interface Request extends Content {
  /** `GET`, `HEAD`, `POST`, `PUT`, `PATCH` or `DELETE`. The default is `POST`. */
  method?: string;
  /** Is appended to the destination's URL. Pass variable parts through `encodeURIComponent`. */
  path?: string;
  /** Messages to one destination with the same order key are delivered and answered one after the other. */
  orderKey?: string;
  /** Is not sent, but returns with the answer. */
  tag?: string;
  /** No attempt begins after this delay. The answer is then a failure, or the response to a running attempt. */
  deadlineMs?: number;
}

/** Allows `URLSearchParams` as the body. They set the `Content-Type` of a form, unless `headers` has another. */
export type WithForm<T extends Content> = Omit<T, "body"> & { body?: Data | Form };

/** The parameters of `send` in `machine.wit`. */
export type Sent = [
  destination: string,
  method: string,
  path: string,
  headers: Header[],
  body: Uint8Array,
  orderKey: Uint8Array,
  tag: Uint8Array,
];

/** The parameters of `on-answer` in `machine.wit`. */
export type Answered = [
  id: bigint,
  destination: string,
  tag: Uint8Array,
  status: number,
  headers: Header[],
  body: Uint8Array,
  failure: string,
];

/** The result of `answer-details` in `machine.wit`. */
export type Details = [attempts: number, uncertain: boolean, lastStatus: number];

/**
 * The response to a message, or the reason why its delivery has failed. After a failure, the headers and the body are
 * those of the response with which it ended, if any.
 *
 * Every answer from Lockstep has the optional members. An object that a test passes as an answer may omit them.
 */
class MessageAnswer {
  /** The number that `context.send` returned. */
  readonly id: number;
  readonly destination: string;
  readonly tag: string;
  /** The HTTP status, or 0 after a failure. */
  readonly status: number;
  /** Whether the status is from 200 to 299. */
  readonly ok: boolean;
  /** The names are in lower case. The values of a repeated header are joined with commas. */
  readonly headers: Record<string, string>;
  readonly body: Uint8Array;
  /** Why the delivery has failed. */
  readonly failure: string | undefined;
  /** Whether the destination may have acted, although the answer is a failure or a redirect. */
  readonly uncertain?: boolean;
  /** The number of attempts. */
  readonly attempts?: number;
  /** The status of the response with which the delivery ended, also after a failure. It is 0 if there is none. */
  readonly lastStatus?: number;

  /** Takes the parameters of `on-answer` in `machine.wit`, and the details. */
  constructor(
    id: bigint,
    destination: string,
    tag: Uint8Array,
    status: number,
    headers: Header[],
    body: Uint8Array,
    failure: string,
    details: Details = [0, status === 0, status],
  ) {
    this.id = Number(id);
    this.destination = destination;
    this.tag = toText(tag);
    this.status = status;
    this.ok = status >= 200 && status < 300;
    this.headers = headersByName(headers);
    this.body = body;
    this.failure = status === 0 ? failure : undefined;
    [this.attempts, this.uncertain, this.lastStatus] = details;
  }

  /** Returns the body as text. */
  text(): string {
    return toText(this.body);
  }

  /** Returns the decoded body, or throws if it is not JSON. The type is not checked. */
  json<T = unknown>(): T {
    return fromJson(this.body) as T;
  }
}

// The bundler would rename a machine's own class `Answer`, whose name the machine may have stored.
export { MessageAnswer as Answer };

/** Returns headers by their names in lower case. */
export function headersByName(headers: Header[]): Record<string, string> {
  const values = new Map<string, string>();
  for (const [name, value] of headers) {
    const key = name.toLowerCase();
    values.set(key, values.has(key) ? `${values.get(key)}, ${value}` : value);
  }
  return Object.fromEntries(values);
}

/** Converts a request for the host, which checks the rules of HTTP. */
export function toSent(destination: string, request: WithForm<Request>): Sent {
  if (typeof request !== "object") throw new TypeError("a request must be an object, such as { path, json }");
  const { method = "POST", path = "", orderKey = "", tag = "", deadlineMs: _, ...content } = request;
  return [
    checkedText(destination, "the destination"),
    checkedText(method, "the method"),
    checkedText(path, "the path"),
    ...encodeContent(content),
    toBytes(checkedText(orderKey, "the order key")),
    toBytes(checkedText(tag, "the tag")),
  ];
}

/** Returns the headers and the body. The build checks no types, so this refuses a misspelled option. */
export function encodeContent({ headers = [], body, json, ...others }: WithForm<Content>): [Header[], Uint8Array] {
  for (const name in others) throw new TypeError(`a message has no option ${name}`);
  const pairs = Symbol.iterator in headers ? [...headers] : Object.entries(headers);
  const list = pairs.map(
    ([name, value]): Header => [checkedText(name, "a header's name"), checkedText(value, `header ${name}`)],
  );
  const typed = (type: string): Header[] =>
    list.some(([name]) => name.toLowerCase() === "content-type") ? list : [...list, ["Content-Type", type]];
  if (json !== undefined) {
    if (body !== undefined) throw new TypeError("a message cannot have both body and json");
    return [typed("application/json"), toBytes(encode(json, "message", "json"))];
  }
  if (isForm(body)) return [typed("application/x-www-form-urlencoded"), toBytes(String(body))];
  return [list, toBytes(body ?? "")];
}

function isForm(body: unknown): body is Form {
  return typeof (body as Form | undefined)?.getAll === "function" && typeof (body as Form).sort === "function";
}

/** The bindings would trap without a message. */
function checkedText(text: string, what: string): string {
  if (typeof text !== "string") throw new TypeError(`${what} must be a string, but is ${typeof text}`);
  if (!text.isWellFormed()) throw new TypeError(`${what} has an unpaired surrogate, which UTF-8 cannot keep`);
  return text;
}
