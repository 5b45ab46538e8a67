import { ArrowDown, ArrowUp, Search, SearchX } from 'lucide-react';
import { useMemo, useState, type ReactNode } from 'react';
import { matchesSelector, parseSearch } from '../lib/selector';
import { ActionButton, Menu, type Actions } from './actions';
import { Button } from './Button';
import { Labels, None } from './content';
import { EmptyState, Loaded, type EmptyStateProps, type QueryState } from './states';
import { slugOf, useTableView } from './useTableView';
import { useVisibleRows } from './useVisibleRows';

export interface Column<T> {
  header: string;
  /** What is searched and sorted, and shown unless there is a `cell`. */
  value?: (row: T) => string | number | null | undefined;
  cell?: (row: T) => ReactNode;
  /** Adds a filter with the column's distinct values. */
  filter?: boolean;
  /** The row's labels. In a table with such a column, a search for `KEY=VALUE` is a label selector. */
  labels?: (row: T) => Record<string, string>;
  /** The value is not searched, and sorts the largest first. */
  isMeasurement?: boolean;
  /** Only for the search and its filter, where the table has no room. */
  hidden?: boolean;
  /** Hidden on a phone. */
  secondary?: boolean;
  align?: 'right';
  /** A CSS width. It keeps the columns of a long table from shifting while it scrolls. */
  width?: string;
}

export const LABELS_COLUMN: Column<{ labels?: Record<string, string> | null }> = {
  header: 'Labels',
  secondary: true,
  labels: ({ labels }) => labels ?? {},
  value: ({ labels }) =>
    Object.entries(labels ?? {})
      .map((pair) => pair.join('='))
      .join(' '),
  cell: ({ labels }) => <Labels labels={labels} />,
};

export interface TableProps<T> {
  /** What the rows are, in the plural: "VMs". */
  label: string;
  /** A `useQuery` result; or pass `rows`. */
  query?: QueryState<T[]>;
  rows?: T[];
  columns: Column<T>[];
  /** Unique, and readable: it names the row's checkbox and menu. */
  rowKey: (row: T) => string;
  empty: EmptyStateProps;
  rowActions?: (row: T) => Actions;
  /** Adds checkboxes. */
  bulkActions?: (rows: T[], clear: () => void) => Actions;
  /** Default: true. */
  searchable?: boolean;
  /** Further controls beside the search field. */
  toolbar?: ReactNode;
}

const collator = new Intl.Collator('en', { numeric: true });

function compare(a: string | number | null | undefined, b: typeof a): number {
  return typeof a === 'number' && typeof b === 'number' ? a - b : collator.compare(String(a ?? ''), String(b ?? ''));
}

/** A table with search, filters, sorting and selection. Of a long one, only the rows on screen are rendered. */
export function Table<T>({ query, rows, ...props }: TableProps<T>) {
  return <Loaded query={query ?? { data: rows, error: null }}>{(all) => <LoadedTable {...props} rows={all} />}</Loaded>;
}

function LoadedTable<T>({ rows, searchable = true, toolbar, empty, ...props }: TableProps<T> & { rows: T[] }) {
  const { label, columns, rowKey, bulkActions } = props;
  const [view, setView] = useTableView(label);
  const { q: search = '', sort: order = '' } = view;
  const [selection, setSelection] = useState<ReadonlySet<string>>(new Set());
  // The URL changes after the keystroke, so the field has its own text while it has the focus.
  const [typed, setTyped] = useState<string>();
  const labelsOf = columns.find(({ labels }) => labels)?.labels;
  const filterOf = ({ header }: Column<T>) => view[slugOf(header)] ?? '';

  const index = useMemo(() => {
    const direction = order.startsWith('-') ? -1 : 1;
    const by = columns.find(({ header }) => slugOf(header) === order.replace(/^-/, ''))?.value;
    const sorted = by ? rows.toSorted((a, b) => compare(by(a), by(b)) * direction) : rows;
    const searched = columns.filter(({ isMeasurement }) => !isMeasurement);
    return sorted.map((row) => ({
      row,
      text: searched
        .map(({ value }) => value?.(row) ?? '')
        .join('\n')
        .toLowerCase(),
    }));
  }, [rows, columns, order]);
  const { shown, invalid } = useMemo(() => {
    const { words, selector, invalid } = labelsOf ? parseSearch(search) : { words: search.split(/\s+/), selector: [] };
    const lowerCaseWords = words.map((word) => word.toLowerCase());
    const filtered = columns.filter(({ header, filter }) => filter && view[slugOf(header)]);
    const shown = index
      .filter(({ text }) => !invalid && lowerCaseWords.every((word) => text.includes(word)))
      .map(({ row }) => row)
      .filter((row) => matchesSelector(selector, labelsOf?.(row) ?? {}))
      .filter((row) => filtered.every(({ header, value }) => String(value?.(row) ?? '') === view[slugOf(header)]));
    return { shown, invalid };
  }, [index, columns, labelsOf, search, view]);
  // Bulk actions never reach rows that a search or filter hides.
  const selected = shown.filter((row) => selection.has(rowKey(row)));

  const choices = (column: Column<T>) =>
    [...new Set([filterOf(column), ...rows.map((row) => String(column.value?.(row) ?? ''))])]
      .filter(Boolean)
      .sort(collator.compare);
  const reset = () => setView({ ...Object.fromEntries(Object.keys(view).map((name) => [name, ''])), sort: order });
  function type(text: string) {
    setTyped(text);
    setView({ q: text });
  }
  const hasControls = searchable && rows.length > 0;
  return (
    <div className="table">
      {(hasControls || toolbar) && (
        <div className="table-toolbar">
          {hasControls && (
            <>
              <div className="search">
                <Search size={15} aria-hidden />
                <input
                  type="search"
                  aria-label={`Search ${label}`}
                  placeholder={labelsOf ? `Search ${label}, or key=value` : `Search ${label}`}
                  value={typed ?? search}
                  onChange={(event) => type(event.target.value)}
                  onBlur={() => setTyped(undefined)}
                />
              </div>
              {columns
                .filter(({ filter }) => filter)
                .map((column) => (
                  <select
                    key={column.header}
                    aria-label={`Filter by ${column.header.toLowerCase()}`}
                    value={filterOf(column)}
                    onChange={(event) => setView({ [slugOf(column.header)]: event.target.value })}
                  >
                    <option value="">{column.header}: all</option>
                    {choices(column).map((choice) => (
                      <option key={choice}>{choice}</option>
                    ))}
                  </select>
                ))}
            </>
          )}
          {toolbar}
          {hasControls && (
            <span className="table-count muted" role="status">
              {shown.length < rows.length && `${shown.length.toLocaleString('en')} of `}
              {rows.length.toLocaleString('en')} total
            </span>
          )}
        </div>
      )}
      <div className="table-frame">
        {rows.length === 0 ? (
          <EmptyState {...empty} />
        ) : shown.length === 0 ? (
          <EmptyState
            icon={SearchX}
            title={`No ${label} match`}
            description={
              invalid &&
              `Cannot select by “${invalid}”. Use key=value, key!=value, !key or key in (a,b), and quote a value that has a space.`
            }
            action={<Button onClick={reset}>Clear search and filters</Button>}
          />
        ) : (
          <Grid
            {...props}
            rows={shown}
            columns={columns.filter(({ hidden }) => !hidden)}
            {...{ order, selection, setSelection }}
            setOrder={(sort) => setView({ sort })}
            allSelected={selected.length === shown.length}
          />
        )}
      </div>
      {bulkActions && selected.length > 0 && (
        <div className="bulk-bar" role="group" aria-label="Bulk actions">
          <strong>{selected.length.toLocaleString('en')} selected</strong>
          {bulkActions(selected, () => setSelection(new Set())).map(
            (action) => action && <ActionButton key={action.label} action={action} small />,
          )}
          <Button small variant="ghost" onClick={() => setSelection(new Set())}>
            Clear
          </Button>
        </div>
      )}
    </div>
  );
}

interface GridProps<T> extends Pick<TableProps<T>, 'label' | 'columns' | 'rowKey' | 'rowActions' | 'bulkActions'> {
  rows: T[];
  /** The slug of the column to sort by, after `-` for a descending order. */
  order: string;
  setOrder: (order: string) => void;
  selection: ReadonlySet<string>;
  setSelection: (keys: ReadonlySet<string>) => void;
  allSelected: boolean;
}

const cellClass = <T,>({ secondary, align }: Column<T>) => `${secondary ? 'secondary' : ''} ${align ?? ''}`;

function Grid<T>({
  label,
  rows,
  columns,
  rowKey,
  rowActions,
  bulkActions,
  order,
  setOrder,
  selection,
  setSelection,
  allSelected,
}: GridProps<T>) {
  const { body, first, end, before, after, isVirtual } = useVisibleRows(rows.length);
  const toggle = (key: string) => {
    const next = new Set(selection);
    if (!next.delete(key)) next.add(key);
    setSelection(next);
  };
  return (
    <table aria-label={label} aria-rowcount={rows.length + 1} className={isVirtual ? 'virtual' : undefined}>
      <thead>
        <tr aria-rowindex={1}>
          {bulkActions && (
            <th className="control">
              <input
                type="checkbox"
                aria-label="Select all"
                checked={allSelected}
                onChange={() => setSelection(new Set(allSelected ? [] : rows.map(rowKey)))}
              />
            </th>
          )}
          {columns.map((column) => {
            const { header, value, width } = column;
            const ascending = slugOf(header);
            const descending = `-${ascending}`;
            const [initial, reversed] = column.isMeasurement ? [descending, ascending] : [ascending, descending];
            const direction = order === ascending ? 'ascending' : order === descending ? 'descending' : undefined;
            const Arrow = direction === 'ascending' ? ArrowUp : ArrowDown;
            return (
              <th key={header} className={cellClass(column)} style={{ width }} aria-sort={direction}>
                {value ? (
                  <button type="button" onClick={() => setOrder(order === initial ? reversed : initial)}>
                    {header}
                    {direction && <Arrow size={12} aria-hidden />}
                  </button>
                ) : (
                  header
                )}
              </th>
            );
          })}
          {rowActions && (
            <th className="control">
              <span className="sr-only">Actions</span>
            </th>
          )}
        </tr>
      </thead>
      <tbody ref={body}>
        {before > 0 && <tr aria-hidden style={{ height: before }} />}
        {rows.slice(first, end).map((row, offset) => {
          const key = rowKey(row);
          return (
            <tr key={key} aria-rowindex={first + offset + 2} data-selected={selection.has(key)}>
              {bulkActions && (
                <td className="control">
                  <input
                    type="checkbox"
                    aria-label={`Select ${key}`}
                    checked={selection.has(key)}
                    onChange={() => toggle(key)}
                  />
                </td>
              )}
              {columns.map((column) => {
                const content = (column.cell ?? column.value)?.(row);
                return (
                  <td key={column.header} className={cellClass(column)}>
                    {content == null || content === '' || content === false ? <None /> : content}
                  </td>
                );
              })}
              {rowActions && (
                <td className="control">
                  <Menu label={`Actions for ${key}`} actions={rowActions(row)} />
                </td>
              )}
            </tr>
          );
        })}
        {after > 0 && <tr aria-hidden style={{ height: after }} />}
      </tbody>
    </table>
  );
}
