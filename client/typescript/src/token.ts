/** The bearer token of a user, and its renewal. */

import { toText } from "./bytes.js";

/**
 * A token, or a function that returns the current one, and nothing for a guest. The client asks it before each attempt.
 * If it returns a token that the service has refused, the client asks again with `renew`.
 */
export type Token = string | ((request: { renew: boolean }) => MaybeToken | PromiseLike<MaybeToken>);

type MaybeToken = string | null | undefined;

export class Credentials {
  #refused: string | undefined;
  /** Requests share a renewal, because a provider may accept a refresh token only once. */
  #renewal: Promise<MaybeToken> | undefined;

  constructor(private readonly source: Token) {}

  /** Returns the value of the header `Authorization`, unless the caller is a guest. */
  async header(): Promise<string | undefined> {
    const { source } = this;
    if (typeof source === "string") return headerOf(source);
    const header = headerOf(await source({ renew: false }));
    if (!header || header !== this.#refused) return header;
    this.#renewal ??= Promise.resolve(source({ renew: true })).finally(() => {
      this.#renewal = undefined;
    });
    return headerOf(await this.#renewal);
  }

  /** Notes that the service has refused a header, and returns whether the next one may differ. */
  refuse(header: string | undefined): boolean {
    this.#refused = header;
    return typeof this.source !== "string";
  }
}

function headerOf(token: MaybeToken): string | undefined {
  if (token === undefined || token === null || token === "") return undefined;
  // The platform's own error would quote the token.
  if (typeof token !== "string" || !/^[!-~]+$/.test(token.trim())) {
    throw new TypeError("a token must be a string of visible ASCII characters");
  }
  return `Bearer ${token.trim()}`;
}

/** What a header says of itself. Only the service checks it. */
export interface Bearer {
  /** Stands for the issuer and the subject. It is empty for a guest, and for a token that is no JWT. */
  identity: string;
  expiresMs: number;
}

export function bearerOf(header: string | undefined): Bearer {
  let claims: { iss?: unknown; sub?: unknown; exp?: unknown } = {};
  try {
    const payload = atob((header?.split(".")[1] ?? "").replaceAll("-", "+").replaceAll("_", "/"));
    claims = { ...JSON.parse(toText(Uint8Array.from(payload, (it) => it.charCodeAt(0)))) };
  } catch {
    // The header names no user.
  }
  const identity = claims.sub === undefined ? "" : JSON.stringify([claims.iss, claims.sub]);
  return { identity, expiresMs: 1000 * Number(claims.exp ?? 0) };
}
