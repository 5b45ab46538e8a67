import { useInfiniteQuery, type QueryKey } from '@tanstack/react-query';
import { useMemo } from 'react';
import { Button } from '../../kit';

/** A list that may be too long to load whole. Pass `query` to a table, and render `more` below it. */
export function usePaged<T>(
  queryKey: QueryKey,
  page: (token?: string) => Promise<{ items: T[]; next_page_token?: string | null }>, intervalMs = 10_000) {
  const { data, error, refetch, hasNextPage, fetchNextPage, isFetchingNextPage } = useInfiniteQuery({
    queryKey,
    queryFn: ({ pageParam }) => page(pageParam),
    initialPageParam: undefined as string | undefined,
    getNextPageParam: (last) => last.next_page_token,
    // A refetch reads every loaded page again.
    refetchInterval: ({ state }) => ((state.data?.pages.length ?? 0) > 1 ? false : intervalMs),
  });
  const rows = useMemo(() => data?.pages.flatMap(({ items }) => items), [data]);
  const more = hasNextPage && (
    <div className="load-more">
      <Button busy={isFetchingNextPage} onClick={() => void fetchNextPage({ cancelRefetch: false })}>
        Load more
      </Button>
    </div>
  );
  return { query: { data: rows, error, refetch }, more };
}
