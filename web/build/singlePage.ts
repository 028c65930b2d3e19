// Unlike Node's zlib, fflate writes the same bytes on every processor and in every version of Node.
import { gzipSync } from "fflate";
import { createHash } from "node:crypto";
import type { Plugin, PluginOption } from "vite";
import { viteSingleFile } from "vite-plugin-singlefile";
import { notice } from "./notice.ts";

/** Each page is part of a program, and each of its versions stays in Git. */
const MAX_BYTES = 250 * 1024;
const POLICY = [
  "default-src 'none'",
  "connect-src 'self'",
  "style-src 'unsafe-inline'",
  "base-uri 'none'",
  "form-action 'none'",
];

/** Writes `NAME.html.gz` with all scripts and styles, and `NAME.NOTICE` with the licenses of its packages. */
export function singlePage(name: string, policy: string[]): PluginOption {
  let modules: string[] = [];
  const compress: Plugin = {
    name: "single-page",
    enforce: "post",
    renderChunk(_code, chunk) {
      modules = chunk.moduleIds;
    },
    generateBundle: {
      order: "post",
      handler(_options, bundle) {
        const page = bundle["index.html"];
        if (page?.type !== "asset" || Object.keys(bundle).length > 1) {
          this.error(`expected only index.html, but found ${Object.keys(bundle).join(", ")}`);
        }
        const licenses = notice(`${name}.html.gz`, modules);
        // The licenses require that each copy contains them.
        const html = `${withPolicy(page.source.toString(), policy)}<!--\n${licenses.replaceAll("-->", "->")}-->\n`;
        const source = gzipSync(Buffer.from(html), { level: 9, mtime: 0 });
        if (source.length > MAX_BYTES) {
          this.error(`${name}.html.gz has ${source.length} bytes, more than ${MAX_BYTES}: use smaller packages`);
        }
        delete bundle["index.html"];
        this.emitFile({ type: "asset", fileName: `${name}.html.gz`, source });
        this.emitFile({ type: "asset", fileName: `${name}.NOTICE`, source: licenses });
      },
    },
  };
  return [viteSingleFile(), compress];
}

/** Adds a content security policy that allows only the scripts that the page has now. */
function withPolicy(html: string, extra: string[]): string {
  const hashes = [...html.matchAll(/<script[^>]*>(.*?)<\/script>/gs)].map(
    ([, code = ""]) => `'sha256-${createHash("sha256").update(code).digest("base64")}'`,
  );
  const policy = [...POLICY, ...extra, `script-src ${hashes.join(" ")}`].join("; ");
  return html.replace("<head>", `<head><meta http-equiv="Content-Security-Policy" content="${policy}" />`);
}
