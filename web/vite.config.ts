// `--mode` selects the page. During development, MOSEC_URL is the console or gateway that answers its requests.
import react from "@vitejs/plugin-react";
import { resolve } from "node:path";
import { defineConfig } from "vite";
import { singlePage } from "./build/singlePage.ts";

const PAGES = {
  console: {
    crate: "mosectl",
    base: "/",
    proxied: "^/api/",
    server: "http://127.0.0.1:7480",
    policy: ["img-src data:"],
  },
  playground: {
    crate: "gateway",
    base: "/openapi/playground/",
    proxied: "^/(?!openapi/playground/(?!models.json))",
    server: "http://127.0.0.1:8000",
    policy: ["img-src data: blob:", "media-src data: blob:"],
  },
};

export default defineConfig(({ command, mode }) => {
  if (mode !== "console" && mode !== "playground") {
    throw new Error(`--mode ${mode} is not a page: use console or playground`);
  }
  const page = PAGES[mode];
  return {
    root: resolve(import.meta.dirname, "src", mode),
    base: page.base,
    cacheDir: resolve(import.meta.dirname, "node_modules/.vite", mode),
    plugins: [react(), command === "build" && singlePage(mode, page.policy)],
    build: { outDir: resolve(import.meta.dirname, "..", page.crate, "assets"), emptyOutDir: false },
    server: { host: "127.0.0.1", proxy: { [page.proxied]: process.env.MOSEC_URL ?? page.server } },
  };
});
