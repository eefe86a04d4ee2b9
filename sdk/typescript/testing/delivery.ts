/** What a test service knows about the attempts at a message, and the answer that follows from them. */

import { toBytes } from "../encoding.ts";
import type { Answered, Details, Header } from "../messages.ts";
import { SAFE_METHODS } from "./limits.ts";
import type { Message } from "./message.ts";

type Response = [status: number, headers: Header[], body: Uint8Array];

/** A message, until its handler has succeeded. A change makes a new one, so that a failed call leaves no trace. */
export interface Delivery {
  readonly message: Message;
  readonly attempts: number;
  readonly isRunning?: boolean;
  /** Whether the destination may have acted on an attempt that has ended. */
  readonly isUncertain?: boolean;
  /** The time from which no attempt begins, and the reason. */
  readonly stop?: { at: number; reason: string };
  /** Is set when the delivery has ended. */
  readonly answer?: [...Answered, Details];
}

/** Returns the first delivery with the order key of a message, whose turn it is. */
export function firstInQueue(outbox: Map<number, Delivery>, { id, destination, orderKey }: Message) {
  if (orderKey === "") return outbox.get(id);
  return [...outbox.values()].find(({ message: it }) => it.destination === destination && it.orderKey === orderKey);
}

export function isStopped({ stop }: Delivery, now: number): boolean {
  return stop !== undefined && stop.at <= now;
}

/** Returns whether an attempt is running or may begin, apart from the message's turn. */
export function isOpen(delivery: Delivery, now: number): boolean {
  return !delivery.answer && (delivery.isRunning || !isStopped(delivery, now));
}

/** Begins an attempt, unless one is running. */
export function begin(delivery: Delivery): Delivery {
  return delivery.isRunning ? delivery : { ...delivery, attempts: delivery.attempts + 1, isRunning: true };
}

/** Ends an attempt on which the destination may have acted. */
export function lose(delivery: Delivery): Delivery {
  return { ...delivery, isRunning: false, isUncertain: !SAFE_METHODS.includes(delivery.message.method) };
}

/** Ends the delivery with a response. A status other than 2xx may speak only for the last attempt. */
export function respond(delivery: Delivery, response: Response): Delivery {
  const [status] = response;
  if (status >= 500) return end(lose(delivery), `status ${status}`, response);
  const isHiding = delivery.isUncertain && (status < 200 || status >= 300);
  if (isHiding) return end(delivery, `status ${status}, but an earlier attempt may have acted`, response);
  return end(status >= 300 && status < 400 ? lose(delivery) : delivery, undefined, response);
}

/** Ends the delivery of a stopped message, unless a running attempt may still bring the response. */
export function endIfQuiet(delivery: Delivery): Delivery {
  const { answer, isRunning, stop, attempts } = delivery;
  if (answer || isRunning || !stop) return delivery;
  return end(delivery, stop.reason + (attempts > 0 ? "; the last error was: the response was lost" : ""));
}

export function end(delivery: Delivery, failure?: string, response: Response = [0, [], new Uint8Array()]): Delivery {
  const [{ id, destination, tag }, [lastStatus, headers, body]] = [delivery.message, response];
  const status = failure === undefined ? lastStatus : 0;
  const isUncertain = Boolean(delivery.isUncertain) && (status < 200 || status >= 300);
  const details: Details = [delivery.attempts, isUncertain, lastStatus];
  const parts: Answered = [BigInt(id), destination, toBytes(tag), status, headers, body, failure ?? ""];
  return { ...delivery, answer: [...parts, details] };
}
