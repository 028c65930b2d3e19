import { Moon, Sun } from "lucide-react";
import type { ReactNode } from "react";
import logo from "./logo.svg";
import { toggleTheme, useTheme } from "./theme";

/** The bar at the top of a page. `children` are at its right end. */
export function Header({ name, nav, children }: { name: string; nav?: ReactNode; children?: ReactNode }) {
  const isDark = useTheme() === "dark";
  const label = isDark ? "Use the light theme" : "Use the dark theme";
  return (
    <header className="top">
      <span className="brand">
        <img src={logo} alt="" width={24} height={24} /> MOSEC <span className="muted">{name}</span>
      </span>
      {nav && (
        <nav className="tabs" aria-label="Main">
          {nav}
        </nav>
      )}
      <div className="row end">
        {children}
        <button type="button" className="quiet" aria-label={label} title={label} onClick={toggleTheme}>
          {isDark ? <Sun /> : <Moon />}
        </button>
      </div>
    </header>
  );
}
