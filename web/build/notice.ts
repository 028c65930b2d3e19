import { readdirSync, readFileSync } from "node:fs";
import { join } from "node:path";

const ALLOWED = ["0BSD", "Apache-2.0", "BSD-2-Clause", "BSD-3-Clause", "ISC", "MIT"];

/** Returns the licenses of the packages that `modules` belong to. configs/release/sbom.py reads the headings. */
export function notice(file: string, modules: string[]): string {
  const directories = modules.flatMap((id) => /^\/.*\/node_modules\/(?:@[^/]+\/)?[^/]+/.exec(id)?.[0] ?? []);
  const sections = [...new Set(directories)].map(section).sort();
  return [`${file} contains these packages.\n`, ...sections].join("\n");
}

function section(directory: string): string {
  const read = (file: string) => readFileSync(join(directory, file), "utf8").replaceAll("\r", "").trim();
  const { name, version, license } = JSON.parse(read("package.json")) as Record<"name" | "version" | "license", string>;
  if (!ALLOWED.includes(license)) {
    throw new Error(`${name} has the license ${license}: use a package with one of ${ALLOWED.join(", ")}`);
  }
  const files = readdirSync(directory).filter((file) => /^(licen[cs]e|notice)/i.test(file));
  return `${[`== ${name} ${version} (${license})`, ...files.sort().map(read)].join("\n\n")}\n`;
}
