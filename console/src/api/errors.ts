/** A failed request, in the API's common error format. */
export class ApiError extends Error {
  constructor(
    readonly status: number,
    readonly kind: string,
    message: string,
    readonly hint?: string,
    readonly requestId?: string,
  ) {
    super(message);
  }

  /** The permission that the caller lacks, if the server named one. */
  get permission(): string | undefined {
    return this.kind === 'permission_denied' ? /`([a-z]+(?:\.[\w-]+)+)`/.exec(this.message)?.[1] : undefined;
  }

  /** Creating credentials requires a sign-in within the last 15 minutes. */
  get needsRecentSignIn(): boolean {
    return /hearth-(credentials|dns-keys)/.test(this.hint ?? '');
  }
}

export function parseError(status: number, body: string): ApiError {
  try {
    const { error } = JSON.parse(body) as { error: Record<string, string | undefined> };
    if (error.message?.startsWith('`If-Match` failed')) return changedMeanwhile();
    if (error.kind && error.message)
      return new ApiError(status, error.kind, error.message, error.hint, error.request_id);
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
