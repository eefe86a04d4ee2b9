/** One address of a service: its clock, its connections, and the ways in which an HTTP request to it fails. */

import { readFileSync } from "node:fs";
import http from "node:http";
import https from "node:https";
import type { Socket } from "node:net";
import { join } from "node:path";
import { createSecureContext, type SecureContextOptions, TLSSocket } from "node:tls";
import { bytesIn } from "./json.js";

export const RESPONSE_BYTES_MAX = 16 << 20;
/** A small replica or a gateway accepts 512 connections, and a replica closes an idle one after 30 seconds. */
const POOL = { keepAlive: true, maxSockets: 256, timeout: 20_000 };
/** The header in which a request and its response name their service. */
export const SERVICE = "lockstep-service";
/** The media types of a reply. Any other shows that a proxy has answered. */
const REPLY_TYPE = /^(application\/(json|octet-stream)|text\/plain)\b/;
const TLS_RELOAD_MS = 1000;
/** The TLS alerts with which a server refuses a certificate. TLS 1.2 reports a missing one as a handshake failure. */
const REFUSAL = /SSL alert number (4[02-689]|51|116)\b/;

export type Tls = string | SecureContextOptions;

/**
 * How far a connection has come. In TLS 1.3, the client finishes the handshake before the server has checked its
 * certificate, so a new connection is unconfirmed. A server that refuses the handshake reads no request.
 */
type Stage = "connecting" | "unconfirmed" | "connected";

/** The end of one attempt, with the fields of the server's error. The status is 0 if there was no response. */
export class Failure extends Error {
  readonly code: string;
  readonly detail: Buffer;
  readonly serverTime: number;
  readonly mayHaveExecuted: boolean;
  readonly isRecorded: boolean;
  readonly isReplayed: boolean;
  readonly isTransient: boolean;
  /** Whether the request may be welcome at another endpoint. */
  readonly isLocal: boolean;

  constructor(status: number, fields: Record<string, unknown>, isReplayed = false) {
    super(`${fields.code}: ${JSON.stringify(fields.detail ?? fields.message)}`);
    this.code = String(fields.code);
    this.detail = bytesIn(fields, "detail");
    this.serverTime = Number(fields.server_time_ms ?? 0);
    this.mayHaveExecuted = fields.may_have_executed !== false;
    this.isRecorded = [422, 500, 507].includes(status) && !this.mayHaveExecuted;
    this.isReplayed = isReplayed;
    const isPage = this.code === "unexpected_response";
    this.isTransient = [0, 408, 412, 429, ...(isPage ? [200, 404] : [])].includes(status) || status >= 500;
    this.isLocal = this.code === "wrong_service" || (isPage && !this.isTransient);
  }

  /** Describes the response of a proxy, which may have passed the request on. */
  static ofPage({ statusCode = 0 }: http.IncomingMessage): Failure {
    const message = `status ${statusCode} from a proxy or another server`;
    return new Failure(statusCode, { code: "unexpected_response", message });
  }

  static of(error: unknown, stage: Stage = "connected"): Failure {
    if (error instanceof Failure) return error;
    const { code, message, cause } = error as NodeJS.ErrnoException;
    const isRefused = REFUSAL.test(message);
    return new Failure(0, {
      code: isRefused || /CERT|SIGNATURE/.test(code ?? "") ? "certificate" : "connection",
      message: String(cause ?? (message || code)),
      may_have_executed: stage === "connected" || (stage === "unconfirmed" && !isRefused),
    });
  }
}

export class Endpoint {
  readonly url: string;
  /**
   * The server's time minus `performance.now()`. It starts in 1970, so the server refuses the first deadline and tells
   * its time. The local date therefore never matters.
   */
  clock = 0;
  readonly #agent: http.Agent;
  /** Each event stream has a connection outside the pool, where it would keep calls waiting. */
  readonly #streamAgent: http.Agent;
  readonly #tls: Tls;
  #files = { options: {}, readAt: -Infinity };

  constructor(address: string, tls: Tls | undefined) {
    const scheme = tls === undefined ? "http" : "https";
    this.url = (address.includes("://") ? "" : `${scheme}://`) + address.trim().replace(/\/+$/, "");
    if (!URL.canParse(this.url) || !new RegExp(`^(${scheme}|https)://[^@?#,]+$`).test(this.url)) {
      throw new TypeError(`endpoint ${JSON.stringify(address)} is not HOST:PORT or an ${scheme} URL`);
    }
    const { Agent } = this.url.startsWith("https") ? https : http;
    this.#agent = new Agent(POOL);
    this.#streamAgent = new Agent({ keepAlive: false });
    this.#tls = tls ?? {};
    if (tls !== undefined) createSecureContext(this.#tlsOptions());
  }

  /** Makes a call or a query, and returns a response with status 200 together with its body. */
  async post(path: string, options: http.RequestOptions, body: Uint8Array): Promise<[http.IncomingMessage, Buffer]> {
    const response = await this.#send(path, { ...options, method: "POST", agent: this.#agent }, body);
    const reply = await read(response);
    if (!REPLY_TYPE.test(response.headers["content-type"] ?? "text/plain")) throw Failure.ofPage(response);
    return [response, reply];
  }

  /** Opens a stream, and returns a response with status 200 before its body has arrived. */
  open(path: string, options: http.RequestOptions): Promise<http.IncomingMessage> {
    return this.#send(path, { ...options, agent: this.#streamAgent });
  }

  /** Returns the service that the endpoint names, if any. */
  async askForService(signal: AbortSignal | undefined): Promise<string | undefined> {
    const response = await this.#request("/v1/query", { signal, method: "OPTIONS", agent: this.#streamAgent });
    return response.destroy().headers[SERVICE]?.toString();
  }

  async #send(path: string, options: http.RequestOptions, body?: Uint8Array): Promise<http.IncomingMessage> {
    const response = await this.#request(path, options, body);
    if (response.statusCode !== 200) throw failureOf(response, await read(response));
    return response;
  }

  async #request(path: string, options: http.RequestOptions, body?: Uint8Array): Promise<http.IncomingMessage> {
    const [protocol, connected] = this.#agent instanceof https.Agent ? [https, "secureConnect"] : [http, "connect"];
    let stage: Stage = "connecting";
    const onSocket = (socket: Socket): void => {
      if (!socket.connecting) stage = "connected";
      else {
        socket.once(connected, () => {
          stage = socket instanceof TLSSocket && socket.getProtocol() === "TLSv1.3" ? "unconfirmed" : "connected";
        });
      }
    };
    return new Promise<http.IncomingMessage>((resolve, reject) => {
      protocol
        .request(this.url + path, { ...this.#tlsOptions(), ...options }, resolve)
        .on("socket", onSocket)
        .on("error", reject)
        .end(body);
      // A request that waits for a free connection does not report its abort.
      options.signal?.addEventListener("abort", () => reject(new Error("no response in time")));
    }).catch((error: unknown) => Promise.reject(Failure.of(error, stage)));
  }

  /** Closes the idle connections. */
  close(): void {
    for (const socket of Object.values(this.#agent.freeSockets).flat()) socket?.destroy();
  }

  #tlsOptions(): SecureContextOptions {
    const tls = this.#tls;
    if (typeof tls !== "string") return tls;
    if (performance.now() - this.#files.readAt > TLS_RELOAD_MS) {
      const [ca, cert, key] = ["ca.crt", "tls.crt", "tls.key"].map((name) => readFileSync(join(tls, name), "utf8"));
      this.#files = { options: { ca, cert, key }, readAt: performance.now() };
    }
    return this.#files.options;
  }
}

async function read(response: AsyncIterable<Buffer>): Promise<Buffer> {
  const chunks: Buffer[] = [];
  let size = 0;
  for await (const chunk of response) {
    size += chunk.length;
    if (size > RESPONSE_BYTES_MAX) throw new Error("the response is larger than 16 MiB");
    chunks.push(chunk);
  }
  return Buffer.concat(chunks);
}

function failureOf(response: http.IncomingMessage, body: Buffer): Failure {
  const status = response.statusCode ?? 0;
  const isReplayed = response.headers["idempotent-replayed"] === "true";
  try {
    const fields = JSON.parse(body.toString());
    if (typeof fields.may_have_executed === "boolean") return new Failure(status, fields, isReplayed);
  } catch {
    // The body is not JSON.
  }
  return Failure.ofPage(response);
}
