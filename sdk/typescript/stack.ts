/** Describes the stack of a failed call for the log. The host asks for it after the instance has trapped. */

import { toBytes } from "./encoding.ts";
import { show } from "./globals.ts";
import { setNative } from "./native.ts";

/** The file and line that each line of the bundle came from. It leaves out the SDK and packages. */
declare const lockstepOrigins: Record<number, string>;
/** JSON with the first line, the last line and the name of each function of the project. Outer ones come first. */
declare const lockstepFunctions: string;

const CAUSES_MAX = 8;

// The default of ten frames can end inside the SDK, before the machine's own code.
const FRAMES_MAX = 64;
Error.stackTraceLimit = FRAMES_MAX;

/** A function's name, and a line of the bundle. */
type Frame = { name: string; line: number };

/** What has ended the call. After any other failure, the frames of the call are still running. */
let failure: { error: unknown } | undefined;

/** Keeps an exception for `stack`, and describes its innermost place in the machine's own code. */
export function noteFailure(error: unknown): string {
  failure = { error };
  const innermost = thrownThrough(error).find(({ line }) => lockstepOrigins[line - 1]);
  return innermost ? ` (${lockstepOrigins[innermost.line - 1]})` : "";
}

/** Returns one line for each frame in the machine's own code, from the innermost, and then for each cause. */
export function stack(): Uint8Array {
  setNative(undefined);
  if (!failure) {
    Error.stackTraceLimit = FRAMES_MAX;
    Error.prepareStackTrace = (_, sites) =>
      sites.map((site) => ({ name: site.getFunctionName() ?? "", line: site.isNative() ? 0 : site.getLineNumber() }));
    return toBytes(describe(new Error().stack as unknown as Frame[], 1).join("\n"));
  }
  const lines = describe(thrownThrough(failure.error));
  for (const cause of causes(failure.error)) {
    lines.push(`caused by ${show(cause).split("\n")[0]}`, ...describe(thrownThrough(cause)));
  }
  return toBytes(lines.join("\n").toWellFormed());
}

function thrownThrough(error: unknown): Frame[] {
  const text = error instanceof Error ? String(error.stack) : "";
  return Array.from(text.matchAll(/^ +at (?:(.*) \()?.*?(?:<input>:(\d+):\d+)?\)?$/gm), ([, name = "", line = 0]) => ({
    name,
    line: Number(line),
  }));
}

/**
 * QuickJS notes the position of a function only at some instructions, such as calls. The frame with the index
 * `interrupted` was not in a call, so its line can be an earlier one.
 */
function describe(frames: Frame[], interrupted = -1): string[] {
  const functions: [number, number, string][] = JSON.parse(lockstepFunctions);
  const lines = frames.flatMap(({ name, line }, index) => {
    const origin = lockstepOrigins[line - 1];
    // An async function only starts the generator that has its body.
    if (!origin || frames[index - 1]?.name === "__async") return [];
    const isNamed = name !== "" && name !== "<anonymous>";
    const shown = isNamed ? name : functions.findLast(([first, last]) => first <= line && line <= last)?.[2];
    return `${shown ?? "<anonymous>"} (${index === interrupted ? origin.replace(/:\d+$/, "") : origin})`;
  });
  return frames.length >= FRAMES_MAX && lines.length > 0 ? [...lines, "…"] : lines;
}

/** Returns the members of an `AggregateError` and the chain of `cause`. */
function causes(error: unknown): unknown[] {
  const found = new Set([error]);
  for (const effect of found) {
    if (!(effect instanceof Error)) continue;
    for (const cause of [...(effect instanceof AggregateError ? effect.errors : []), effect.cause]) {
      if (cause !== undefined && found.size <= CAUSES_MAX) found.add(cause);
    }
  }
  return [...found].slice(1);
}
