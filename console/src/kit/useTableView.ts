import { useNavigate, useSearch } from '@tanstack/react-router';
import { useContext, useMemo, useState } from 'react';
import { InDialog } from './Dialog';

type Strings = Record<string, string | undefined>;

/** How a header or a table's label is written in the URL. */
export const slugOf = (text: string) => text.toLowerCase().replace(/[^a-z0-9]+/g, '-');

/**
 * A table's search, filters and order. They are query parameters such as `vms.sort`, so that they survive Back and can be
 * shared. A dialog has no URL, so its tables keep them in memory. '' removes a value.
 */
export function useTableView(label: string): [Strings, (changes: Strings) => void] {
  const prefix = `${slugOf(label)}.`;
  const isInDialog = useContext(InDialog);
  const [inMemory, setInMemory] = useState<Strings>({});
  const navigate = useNavigate();
  const parameters = useSearch({ strict: false }) as Strings;
  const inUrl = useMemo(() => {
    const own = Object.entries(parameters).filter(([name]) => name.startsWith(prefix));
    return Object.fromEntries(own.map(([name, value]) => [name.slice(prefix.length), value]));
  }, [parameters, prefix]);

  function setInUrl(changes: Strings) {
    const prefixed = Object.fromEntries(Object.entries(changes).map(([name, value]) => [prefix + name, value]));
    const search = (old: Strings) => ({ ...old, ...prefixed });
    // The page stays, so no form on it is lost.
    void navigate({ to: '.', search, replace: true, resetScroll: false, ignoreBlocker: true });
  }
  return isInDialog ? [inMemory, (changes) => setInMemory({ ...inMemory, ...changes })] : [inUrl, setInUrl];
}
