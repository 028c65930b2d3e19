import { SWRConfig } from "swr";
import { Boundary } from "../shared/Boundary";
import { Badge, Notice } from "../shared/components";
import { Header } from "../shared/Header";
import { SignIn } from "./access/SignIn";
import { Actions } from "./actions/ActionButton";
import { ClusterContext } from "./data/cluster";
import { usePolled } from "./data/polling";
import { useRoute } from "./data/route";
import type { Overview, Session } from "./data/summaries";
import { useToken } from "./data/token";
import { duration } from "./text/format";
import { Prose } from "./text/Prose";
import { Tabs, View } from "./View";

export function App() {
  // Each token has its own cache, so that nothing stays readable after signing out.
  return (
    <SWRConfig key={useToken()} value={{ provider: () => new Map() }}>
      <Console />
    </SWRConfig>
  );
}

function Console() {
  const route = useRoute();
  const session = usePolled<Session>("session").data;
  const { data: overview, error } = usePolled<Overview>("overview");
  if (!session || !overview) {
    return (
      <>
        <Header name="Console" />
        <main className="page">
          {!error && (
            <p className="empty" aria-busy>
              Loading…
            </p>
          )}
          {error?.status === 401 ? (
            <SignIn command={error.command} />
          ) : (
            error && (
              <Notice tone="bad" title="Cannot read the cluster">
                <Prose>{error.message}</Prose>
              </Notice>
            )
          )}
        </main>
      </>
    );
  }
  const outage = error?.message ?? overview.error;
  return (
    <ClusterContext value={{ session, overview, isStale: outage !== null }}>
      <Header name="Console" nav={<Tabs route={route} />}>
        <span className="muted clip cluster-name" title="Cluster">
          {overview.cluster}
        </span>
        <Badge>{session.can_deploy ? session.role : "read only"}</Badge>
      </Header>
      <main className="page stack">
        {outage && (
          <Notice
            tone="warn"
            title={
              <>
                <span role="alert">This is the last known state</span>
                {!error && `, from ${duration(overview.age_ms)} ago`}
              </>
            }
          >
            <Prose>{outage}</Prose>
          </Notice>
        )}
        <Actions>
          <Boundary key={`${route.view}/${route.name}`}>
            <View route={route} />
          </Boundary>
        </Actions>
      </main>
    </ClusterContext>
  );
}
