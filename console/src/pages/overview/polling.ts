import { isKind } from '../../api/errors';

/** Short enough for a failure to show within 5 seconds. */
export const POLL_MS = 1500;



/** Query options that poll quickly, but do not repeat a request that was denied. */
export const pollUnlessDenied = {
  retry: false,
  refetchOnWindowFocus: false,
  refetchInterval: ({ state }: { state: { error: Error | null } }) => !isDenied(state.error) && POLL_MS,
};
