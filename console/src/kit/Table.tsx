import { ArrowDown, ArrowUp, Search, SearchX } from 'lucide-react';
import { useDeferredValue, useMemo, useState, type ReactNode } from 'react';
import { ActionButton, Menu, type Actions } from './actions';
import { Button } from './Button';
import { None } from './content';
import { EmptyState, Loaded, type EmptyStateProps, type QueryState } from './states';
import { useVisibleRows } from './useVisibleRows';

export interface Column<T> {
  header: string;
  /** What is searched and sorted, and shown unless there is a `cell`. */
  value?: (row: T) => string | number | null | undefined;
  cell?: (row: T) => ReactNode;
  /** Adds a filter with the column's distinct values. */
  filter?: boolean;
  /** Hidden on a phone. */
  secondary?: boolean;
  align?: 'right';
  /** A CSS width. It keeps the columns of a long table from shifting while it scrolls. */
  width?: string;
}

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
  const [search, setSearch] = useState('');
  const [filters, setFilters] = useState<Record<string, string>>({});
  const [sort, setSort] = useState<Sort>();
  const [selection, setSelection] = useState<ReadonlySet<string>>(new Set());
  const deferredSearch = useDeferredValue(search);

  const index = useMemo(() => {
    const by = columns.find(({ header }) => header === sort?.header)?.value;
    const sorted = by && sort ? rows.toSorted((a, b) => compare(by(a), by(b)) * sort.direction) : rows;
    return sorted.map((row) => ({
      row,
      text: columns
        .map(({ value }) => value?.(row) ?? '')
        .join('\n')
        .toLowerCase(),
    }));
  }, [rows, columns, sort]);
  const shown = useMemo(() => {
    const words = deferredSearch.toLowerCase().split(/\s+/);
    const active = columns.filter(({ header }) => filters[header]);
    return index
      .filter(({ text }) => words.every((word) => text.includes(word)))
      .map(({ row }) => row)
      .filter((row) => active.every(({ header, value }) => String(value?.(row) ?? '') === filters[header]));
  }, [index, columns, deferredSearch, filters]);
  // Bulk actions never reach rows that a search or filter hides.
  const selected = shown.filter((row) => selection.has(rowKey(row)));

  const choices = ({ header, value }: Column<T>) =>
    [...new Set([filters[header] ?? '', ...rows.map((row) => String(value?.(row) ?? ''))])]
      .filter(Boolean)
      .sort(collator.compare);
  const reset = () => {
    setSearch('');
    setFilters({});
  };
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
                  placeholder={`Search ${label}`}
                  value={search}
                  onChange={(event) => setSearch(event.target.value)}
                />
              </div>
              {columns
                .filter(({ filter }) => filter)
                .map((column) => (
                  <select
                    key={column.header}
                    aria-label={`Filter by ${column.header.toLowerCase()}`}
                    value={filters[column.header] ?? ''}
                    onChange={(event) => setFilters({ ...filters, [column.header]: event.target.value })}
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
            action={<Button onClick={reset}>Clear search and filters</Button>}
          />
        ) : (
          <Grid
            {...props}
            rows={shown}
            {...{ sort, setSort, selection, setSelection }}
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

interface Sort {
  header: string;
  direction: 1 | -1;
}

interface GridProps<T> extends Pick<TableProps<T>, 'label' | 'columns' | 'rowKey' | 'rowActions' | 'bulkActions'> {
  rows: T[];
  sort?: Sort;
  setSort: (sort: Sort) => void;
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
  sort,
  setSort,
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
            const direction = sort?.header === header ? sort.direction : undefined;
            const Arrow = direction === 1 ? ArrowUp : ArrowDown;
            return (
              <th
                key={header}
                className={cellClass(column)}
                style={{ width }}
                aria-sort={direction && (direction === 1 ? 'ascending' : 'descending')}
              >
                {value ? (
                  <button type="button" onClick={() => setSort({ header, direction: direction === 1 ? -1 : 1 })}>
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
