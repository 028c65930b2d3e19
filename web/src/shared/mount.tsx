import { StrictMode, type ReactNode } from "react";
import { createRoot } from "react-dom/client";
import { Boundary } from "./Boundary";
import logo from "./logo.svg";
import "./theme.css";
import "./controls.css";
import "./components.css";

/** Shows a page. Import this module before the styles of the page, so that they take precedence. */
export function mount(page: ReactNode): void {
  document.querySelector("link[rel=icon]")?.setAttribute("href", logo);
  createRoot(document.getElementById("root") ?? document.body).render(
    <StrictMode>
      <Boundary>{page}</Boundary>
    </StrictMode>,
  );
}
