// Optimistic concurrency: a form edits the version of a resource that it has read, and no other.

const etags = new WeakMap<object, string>();

/** The body of a GET, whose ETag `ifMatch` then knows. */
export async function versioned<T extends object>(call: Promise<{ data?: T; response: Response }>): Promise<T> {
  const { data, response } = await call;
  const etag = response.headers.get('ETag');
  if (!data || !etag) throw new Error('the response has no ETag; a reverse proxy must pass that header on');
  etags.set(data, etag);
  return data;
}

/** The headers that fail an update if `resource` has changed since it was read. A new resource needs none. */
export function ifMatch(resource: object | undefined): Record<string, string> {
  if (!resource) return {};
  const etag = etags.get(resource);
  if (!etag) throw new Error('the form was opened without the version of its resource');
  return { 'If-Match': etag };
}

/** The result of a read, or `undefined` if there is no such resource. */
export const unlessMissing = <T>(read: Promise<T>) =>
  read.catch((error: unknown) => (isKind(error, 'not_found') ? undefined : Promise.reject(error)));

/** For a PUT that both creates and replaces: a form that creates must not replace. */
export async function requireNew(noun: string, read: Promise<object>) {
  if (await unlessMissing(read)) throw new Error(`${noun} of this name already exists`);
}
