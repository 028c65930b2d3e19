import { Component, type ReactNode } from "react";
import { Notice } from "./components";

/** Shows the error if its children fail. React would otherwise clear the whole page. */
export class Boundary extends Component<{ children: ReactNode }, { error?: string }> {
  override state: { error?: string } = {};

  static getDerivedStateFromError(error: unknown) {
    return { error: String(error) };
  }

  override render() {
    if (this.state.error === undefined) return this.props.children;
    return (
      <Notice tone="bad" title="This view has failed. Reload the page to try again.">
        {this.state.error}
      </Notice>
    );
  }
}
