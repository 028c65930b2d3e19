import { useState } from "react";
import { Code } from "../../shared/Code";
import { Notice } from "../../shared/components";
import { parseToken, setToken, useToken } from "../data/token";
import { Title } from "../widgets/small";

export function SignIn({ command }: { command?: string | null }) {
  const wasRefused = useToken() !== "";
  const [text, setText] = useState("");
  const token = parseToken(text);
  return (
    <form
      className="card stack sign-in"
      onSubmit={(event) => {
        event.preventDefault();
        if (token) setToken(token);
      }}
    >
      <Title text="Sign in" />
      {wasRefused && (
        <Notice tone="warn" isAlert>
          The token is not valid. The console may have restarted with a new one.
        </Notice>
      )}
      {command ? (
        <>
          <p>This command prints a link with the token of the console:</p>
          <Code>{command}</Code>
        </>
      ) : (
        <p>
          Open the link that <code>mosectl console</code> or <code>mosectl up</code> has printed, or paste it here.
        </p>
      )}
      <label className="field">
        Link or token
        <input type="password" autoComplete="off" value={text} onChange={(event) => setText(event.target.value)} />
      </label>
      {text && !token && (
        <p className="muted" role="status">
          Paste the whole link, including the part after <code>#token=</code>.
        </p>
      )}
      <button type="submit" className="primary" disabled={!token}>
        Sign in
      </button>
    </form>
  );
}
