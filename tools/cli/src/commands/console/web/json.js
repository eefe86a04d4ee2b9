// Indents JSON token by token, so that every number and string keeps its spelling.

const TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"|\{\s*\}|\[\s*\]|[{}[\],:]|[^\s{}[\],:"]+/g;

/** @param {string} text */
export function isJson(text) {
  try {
    JSON.parse(text);
    return true;
  } catch {
    return false;
  }
}

/** @param {string} text valid JSON */
export function indent(text) {
  let depth = 0;
  const line = (step = 0) => {
    depth += step;
    return `\n${"  ".repeat(Math.min(depth, 20))}`;
  };
  const tokens = Array.from(text.match(TOKEN) ?? [], (token) => {
    if (token === "{" || token === "[") return token + line(1);
    if (token === "}" || token === "]") return line(-1) + token;
    return token === "," ? token + line() : token === ":" ? ": " : token;
  });
  return tokens.join("");
}
