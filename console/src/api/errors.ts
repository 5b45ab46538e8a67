/** A failed request, in the API's common error format. */
export class ApiError extends Error {
  constructor(
    readonly status: number,
    readonly kind: string,
    message: string,
    readonly hint?: string,
    readonly requestId?: string,
    readonly reason = kind,
  ) {
    super(message);
  }

  /** Creating credentials requires a sign-in within the last 15 minutes. */
  get needsRecentSignIn(): boolean {
    return this.reason === 'credentials_token_required';
  }
}

/** Servers up to release 42771329 send no reason, so their text is classified here. */
function reasonOfOlderServer({ kind, message, hint }: Record<string, string | undefined>) {
  if (message?.startsWith('`If-Match` failed')) return 'etag_mismatch';
  return /hearth-(credentials|dns-keys)/.test(hint ?? '') ? 'credentials_token_required' : kind;
}

export function parseError(status: number, body: string): ApiError {
  try {
    const { error } = JSON.parse(body) as { error: Record<string, string | undefined> };
    const reason = error.reason ?? reasonOfOlderServer(error);
    if (reason === 'etag_mismatch') return changedMeanwhile();
    if (error.kind && error.message)
      return new ApiError(status, error.kind, error.message, error.hint, error.request_id, reason);
  } catch {
    // A reverse proxy's error page is not JSON.
  }
  return new ApiError(status, status >= 500 ? 'unavailable' : 'unknown', `the server responded with status ${status}`);
}

export const changedMeanwhile = () =>
  new ApiError(
    412,
    'failed_precondition',
    'this has changed since you opened the form, so nothing was saved',
    'open the form again to see the current values',
  );

export const unreachable = () =>
  new ApiError(
    0,
    'unavailable',
    'cannot reach the cluster',
    'check your connection, or open another control-plane node',
  );

export const isKind = (error: unknown, kind: string) => error instanceof ApiError && error.kind === kind;

export const isDenied = (error: unknown) => isKind(error, 'permission_denied') || isKind(error, 'not_found');

export const isOutage = (error: unknown) => isKind(error, 'unavailable') || isKind(error, 'deadline_exceeded');
