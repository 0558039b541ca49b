// Validates the AsyncAPI document in the given file with @asyncapi/parser. Warnings count as failures.
const { readFileSync } = require("node:fs");
const { DiagnosticSeverity, Parser } = require("@asyncapi/parser");

new Parser().parse(readFileSync(process.argv[2], "utf8")).then(({ document, diagnostics }) => {
  const problems = diagnostics.filter(({ severity }) => severity <= DiagnosticSeverity.Warning);
  for (const { code, message, path } of problems) console.error(`${code} at ${path.join("/")}: ${message}`);
  if (!document || problems.length > 0) process.exitCode = 1;
});
