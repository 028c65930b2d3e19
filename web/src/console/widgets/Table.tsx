import { ArrowDown } from "lucide-react";
import { useState, type Key, type ReactNode } from "react";
import type { Format } from "../text/format";
import { useLimit } from "./useLimit";

export interface Column<T> {
  title: string;
  cell: (row: T) => ReactNode;
  className?: "right" | "wrap";
  /** Lets the user sort the rows by this number, the highest first. */
  rank?: (row: T) => number;
}

interface Props<T> {
  label: string;
  rows: T[];
  columns: Column<T>[];
  rowKey?: (row: T) => Key;
  limit?: number;
}

export function figure<T>(title: string, format: Format, value: (row: T) => number | null | undefined): Column<T> {
  return { title, className: "right", cell: (row) => format(value(row)), rank: (row) => value(row) ?? -1 };
}

export function Table<T>({ label, rows, columns, rowKey, limit = 20 }: Props<T>) {
  const [sortedBy, sortBy] = useState<string>();
  const order = columns.find(({ title }) => title === sortedBy)?.rank;
  const [shown, more] = useLimit(order ? rows.toSorted((a, b) => order(b) - order(a)) : rows, limit);
  return (
    <>
      <div className="table" role="group" aria-label={label} tabIndex={0}>
        <table>
          <thead>
            <tr>
              {columns.map(({ title, className, rank }) => (
                <th key={title} className={className} aria-sort={title === sortedBy ? "descending" : undefined}>
                  {rank ? (
                    <button
                      type="button"
                      title="Sort by this column"
                      onClick={() => sortBy(title === sortedBy ? undefined : title)}
                    >
                      <ArrowDown />
                      {title}
                    </button>
                  ) : (
                    title
                  )}
                </th>
              ))}
            </tr>
          </thead>
          <tbody>
            {shown.map((row, index) => (
              <tr key={rowKey?.(row) ?? index}>
                {columns.map(({ title, className, cell }) => (
                  <td key={title} className={className}>
                    {cell(row)}
                  </td>
                ))}
              </tr>
            ))}
          </tbody>
        </table>
      </div>
      {more}
    </>
  );
}
