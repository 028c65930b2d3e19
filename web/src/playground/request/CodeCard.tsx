import { useState } from "react";
import { Code } from "../../shared/Code";
import { Card } from "../../shared/components";
import type { Call } from "./call";
import { toCurl, toPython, type Usage } from "./code";
import { Tabs } from "./Tabs";

export function CodeCard({ call, ...usage }: { call?: Call } & Usage) {
  const [language, setLanguage] = useState("curl");
  return (
    <Card
      title="Code"
      actions={<Tabs label="Language" names={["curl", "Python"]} current={language} onChange={setLanguage} />}
    >
      {call ? (
        <Code>{(language === "curl" ? toCurl : toPython)(call, usage)}</Code>
      ) : (
        <p className="muted">Complete the request to see its code.</p>
      )}
    </Card>
  );
}
