/** Requests through the HTTP modules of Node.js, which have client certificates and tell how far a connection came. */

import { readFileSync } from "node:fs";
import http from "node:http";
import https from "node:https";
import type { Socket } from "node:net";
import { join } from "node:path";
import { createSecureContext, type SecureContextOptions, TLSSocket } from "node:tls";
import { Endpoint, Failure, type HttpRequest, type HttpResponse, type Stage } from "./endpoint.js";

/** A small replica or a gateway accepts 512 connections, and a replica closes an idle one after 30 seconds. */
const POOL = { keepAlive: true, maxSockets: 256, timeout: 20_000 };
const TLS_RELOAD_MS = 1000;

export type Tls = string | SecureContextOptions;

export class NodeEndpoint extends Endpoint {
  readonly #agent: http.Agent;
  /** Each stream has a connection outside the pool, where it would keep calls waiting. */
  readonly #streamAgent: http.Agent;
  readonly #tls: Tls;
  #files = { options: {}, readAt: -Infinity };

  constructor(address: string, tls: Tls | undefined) {
    super(address, tls === undefined ? "http" : "https");
    const { Agent } = this.url.startsWith("https") ? https : http;
    this.#agent = new Agent(POOL);
    this.#streamAgent = new Agent({ keepAlive: false });
    this.#tls = tls ?? {};
    if (tls !== undefined) createSecureContext(this.#tlsOptions());
  }

  protected async request(path: string, { body, isBrief, ...options }: HttpRequest): Promise<HttpResponse> {
    const [protocol, connected] = this.#agent instanceof https.Agent ? [https, "secureConnect"] : [http, "connect"];
    const agent = isBrief ? this.#agent : this.#streamAgent;
    let stage: Stage = "connecting";
    const onSocket = (socket: Socket): void => {
      if (!socket.connecting) stage = "connected";
      else {
        socket.once(connected, () => {
          stage = socket instanceof TLSSocket && socket.getProtocol() === "TLSv1.3" ? "unconfirmed" : "connected";
        });
      }
    };
    const response = await new Promise<http.IncomingMessage>((resolve, reject) => {
      protocol
        .request(this.url + path, { ...this.#tlsOptions(), ...options, agent }, resolve)
        .on("socket", onSocket)
        .on("error", reject)
        .end(body);
      // A request that waits for a free connection does not report its abort.
      options.signal?.addEventListener("abort", () => reject(new Error("no response in time")));
    }).catch((error: unknown) => Promise.reject(Failure.of(error, stage)));
    return {
      status: response.statusCode ?? 0,
      body: response,
      header: (name) => response.headers[name]?.toString(),
      close: () => response.destroy(),
    };
  }

  override close(): void {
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
