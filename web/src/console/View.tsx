import { Empty } from "../shared/components";
import { AccessView } from "./access/AccessView";
import { href, type Route } from "./data/route";
import { JobsView } from "./jobs/JobsView";
import { JobView } from "./jobs/JobView";
import { LogsView } from "./logs/LogsView";
import { NodesView } from "./nodes/NodesView";
import { NodeView } from "./nodes/NodeView";
import { OverviewView } from "./overview/OverviewView";
import { PipelineView } from "./pipeline/PipelineView";

const TABS = { "": "Overview", nodes: "Nodes", jobs: "Jobs", logs: "Logs", access: "Access" };

export function Tabs({ route }: { route: Route }) {
  return Object.entries(TABS).map(([view, label]) => (
    <a key={view} href={href(view)} aria-current={view === route.view && "page"}>
      {label}
    </a>
  ));
}

export function View({ route: { view, name, query } }: { route: Route }) {
  switch (view) {
    case "":
    case "pipelines":
      return name ? <PipelineView name={name} showsHistory={query.tab === "history"} /> : <OverviewView />;
    case "nodes":
      return name ? <NodeView name={name} /> : <NodesView />;
    case "jobs":
      return name ? <JobView id={name} /> : <JobsView query={query} />;
    case "logs":
      return <LogsView query={query} />;
    case "access":
      return <AccessView />;
    default:
      return (
        <Empty title="This view does not exist">
          <a href={href("")}>Show the overview</a>
        </Empty>
      );
  }
}
