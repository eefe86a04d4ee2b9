// Builds the TypeScript project in the current directory. Usage: node build.mjs TOOLS WIT OUTPUT
import { writeFileSync } from "node:fs";
import { createRequire, SourceMap } from "node:module";
import { join } from "node:path";

const [tools, witPath, output] = process.argv.slice(2);
const require = createRequire(join(tools, "package.json"));

// The SDK comes first, so that the machine's top-level code finds `console` and `TextEncoder`.
const ENTRY = `
import { register } from "./lockstep/component.ts";
import machine from "./machine.ts";
export { apply, migrate, onTimer, query } from "./lockstep/component.ts";
register(machine);
`;

async function bundle() {
  const { outputFiles } = await require("esbuild").build({
    stdin: { contents: ENTRY, resolveDir: process.cwd(), sourcefile: "lockstep/entry.js" },
    bundle: true,
    external: ["lockstep:*"],
    format: "esm",
    logLevel: "warning",
    outfile: "bundle.js",
    platform: "browser",
    preserveSymlinks: true,
    sourcemap: "external",
    target: "es2022",
    write: false,
  });
  const text = (suffix) => outputFiles.find((file) => file.path.endsWith(suffix)).text;
  return { code: text(".js"), map: new SourceMap(JSON.parse(text(".map"))) };
}

// Lists the origin of each line of the bundle, from which the SDK reports where an exception was thrown.
function origins(code, map) {
  return code.split("\n").map((line, index) => {
    const { originalSource, originalLine } = map.findEntry(index, line.length);
    const isOwn = originalSource !== undefined && !/^(lockstep|node_modules)\//.test(originalSource);
    return isOwn ? `${originalSource}:${originalLine + 1}` : "";
  });
}

// Replaces the bundle's lines in a stack trace with the project's.
function explain(message, lines) {
  return message.replace(/^: /, "").replace(/\n +at .*\.js:(\d+):\d+\)?/g, (_, line) => {
    return lines[line - 1] ? `\n    at ${lines[line - 1]}` : "";
  });
}

let lines = [];
try {
  const { code, map } = await bundle();
  lines = origins(code, map);
  const jsSource = `${code}\nglobalThis.lockstepOrigins = ${JSON.stringify(lines)};\n`;
  const { component } = await require("componentize-qjs").componentize({
    witPath,
    jsSource,
    world: "machine",
    stubWasi: true,
    sync: true,
  });
  writeFileSync(output, component);
} catch (error) {
  // esbuild has already printed its own errors.
  if (!error.errors) console.error(explain(error.message, lines).trim());
  process.exitCode = 1;
}
