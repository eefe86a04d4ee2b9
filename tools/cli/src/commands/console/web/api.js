// Calls to the console's process, and the loop that repeats them.
/** @import { Replies } from "./types.js" */

/** A failed call. Its status is 0 if the process did not answer. */
export class CallError extends Error {
  /** @param {string} message @param {number} status */
  constructor(message, status) {
    super(message);
    this.status = status;
  }
}

/** Keeps large integers exact. @param {string} _ @param {unknown} value @param {{source?: string}} [context] */
function exact(_, value, { source = "" } = {}) {
  return /^-?\d+$/.test(source) && !Number.isSafeInteger(value) ? BigInt(source) : value;
}

/**
 * @template {keyof Replies} Name
 * @param {Name} name @param {object} [fields] @param {AbortSignal} [signal]
 * @returns {Promise<Replies[Name]>}
 */
export async function call(name, fields = {}, signal) {
  let response;
  let text;
  try {
    response = await fetch(`api/${name}`, { method: "POST", body: JSON.stringify(fields), signal });
    text = await response.text();
  } catch {
    throw new CallError("The console's process does not answer.", 0);
  }
  const isJson = response.headers.get("content-type") === "application/json";
  if (response.ok) return JSON.parse(text, exact);
  throw new CallError(isJson ? JSON.parse(text).error : text, response.status);
}

/**
 * Repeats a task while the document is visible, one run at a time. The result aborts the present run and starts anew.
 * @param {(signal: AbortSignal) => Promise<void>} task @param {() => number} pauseMs
 */
export function poll(task, pauseMs) {
  let run = new AbortController();
  let wake = () => {};
  document.addEventListener("visibilitychange", () => wake());
  queueMicrotask(async () => {
    for (;;) {
      run = new AbortController();
      if (!document.hidden) await task(run.signal).catch(reportError);
      if (run.signal.aborted) continue;
      await new Promise((resolve) => {
        const pause = document.hidden ? Infinity : pauseMs();
        const timer = pause < Infinity ? setTimeout(resolve, pause) : undefined;
        wake = () => resolve(clearTimeout(timer));
      });
    }
  });
  return () => {
    run.abort();
    wake();
  };
}
