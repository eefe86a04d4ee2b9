/** Calls a Lockstep state machine over HTTP, with failover, exactly-once calls, and event streams that resume. */

export { type CallOptions, Client, type ClientOptions, type QueryOptions } from "./client.js";
export * from "./errors.js";
export type { EventOptions, EventStream, MachineEvent } from "./events.js";
