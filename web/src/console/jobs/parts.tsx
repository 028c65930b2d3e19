import { ActionButton } from "../actions/ActionButton";
import { changeJobs } from "../actions/actions";
import { href, type Query } from "../data/route";
import { plural } from "../text/format";
import { Table, type Column } from "../widgets/Table";
import type { ErrorGroup, Item } from "./items";

/** The buttons that would change at least one of the items. They act on all that `query` selects. */
export function Changes({ items, query }: { items: Item[]; query: Query }) {
  const isOpen = ({ state }: Item) => state === "queued" || state === "running";
  return (
    <>
      {items.some(({ state }) => state === "failed") && <ActionButton action={changeJobs("retry", query)} />}
      {items.some(isOpen) && <ActionButton className="danger" action={changeJobs("cancel", query)} />}
      {!items.every(isOpen) && <ActionButton className="danger" action={changeJobs("delete", query)} />}
    </>
  );
}

export function Errors({ groups, filters }: { groups: ErrorGroup[]; filters?: Query }) {
  const batchOf = (line: string) => line.split("_", 2).join("_");
  const columns: Column<ErrorGroup>[] = [
    {
      title: "Failed",
      cell: ({ kind, count, error, example }) =>
        kind === "job" ? (
          <a href={href("jobs", { ...filters, error })}>{plural(count, "job")}</a>
        ) : (
          <a href={href(`jobs/${batchOf(example)}`)}>{plural(count, "line")}</a>
        ),
    },
    { title: "Error", className: "wrap", cell: ({ error }) => error },
    {
      title: "Example",
      cell: ({ kind, example }) =>
        (kind === "job" || example !== batchOf(example)) && <a href={href("logs", { request: example })}>Show logs</a>,
    },
  ];
  return <Table label="Failures" rows={groups} columns={columns} limit={5} />;
}
