// Typed clients of the public API. The session cookie authenticates them, and a failed request throws an ApiError.
import createClient from 'openapi-fetch';
import { parseError, unreachable } from './errors';
import type * as aegisApi from './generated/aegis';
import type * as flaredbApi from './generated/flaredb';
import type * as flashdnsApi from './generated/flashdns';
import type * as kindlingApi from './generated/kindling';
import type * as monitorApi from './generated/monitor';
import type * as plasmavmcApi from './generated/plasmavmc';

export type Aegis = aegisApi.components['schemas'];
export type Db = flaredbApi.components['schemas'];
export type Dns = flashdnsApi.components['schemas'];
export type Kindling = kindlingApi.components['schemas'];
export type Monitor = monitorApi.components['schemas'];
export type Vmc = plasmavmcApi.components['schemas'];

type Service = 'aegis' | 'plasmavmc' | 'flashdns' | 'flaredb-gateway' | 'kindling' | 'monitor';

/** Aegis's sign-in page, which returns to the current page. */
export const signInUrl = () => `/session/sign-in?then=${encodeURIComponent(location.pathname + location.search)}`;

/** The URL of a service's path, for downloads, uploads and WebSockets. */
export const serviceUrl = (service: Service, path: string) => `/services/${service}${path}`;

/** `fetch` that throws an ApiError unless the request succeeds. */
export async function request(input: Request | string, init?: RequestInit): Promise<Response> {
  const response = await fetch(input, init).catch((error: unknown) => {
    throw error instanceof DOMException && error.name === 'AbortError' ? error : unreachable();
  });
  if (response.ok) return response;
  throw parseError(response.status, await response.text());
}

const client = <Paths extends object>(service: Service) =>
  createClient<Paths>({ baseUrl: serviceUrl(service, ''), fetch: request });

export const aegis = client<aegisApi.paths>('aegis');
export const db = client<flaredbApi.paths>('flaredb-gateway');
export const dns = client<flashdnsApi.paths>('flashdns');
export const kindling = client<kindlingApi.paths>('kindling');
export const monitor = client<monitorApi.paths>('monitor');
export const vmc = client<plasmavmcApi.paths>('plasmavmc');

/** The response body of a client call. */
export async function unwrap<T>(call: Promise<{ data?: T }>): Promise<T> {
  return (await call).data as T;
}

interface ListPage<T> {
  items: T[];
  next_page_token?: string | null;
}

/** Every item of a paginated list. Pass `query` on to the call. */
export async function listAll<T>(
  page: (query: { limit: number; page_token?: string }) => Promise<{ data?: ListPage<T> }>,
): Promise<T[]> {
  const items: T[] = [];
  let token: string | undefined;
  do {
    const body = await unwrap(page({ limit: 1000, page_token: token }));
    items.push(...body.items);
    token = body.next_page_token ?? undefined;
  } while (token);
  return items;
}

/** The options of a client call whose body is a small file. */
export const fileBody = (file?: Blob) => ({ headers: { 'Content-Type': 'application/octet-stream' }, body: '' as never, bodySerializer: () => file });

interface UploadOptions {
  method?: 'PUT' | 'POST';
  headers?: Record<string, string>;
  /** Called with the fraction sent, from 0 to 1. */
  onProgress?: (fraction: number) => void;
  signal?: AbortSignal;
}

/** Sends a file and returns the response text. Unlike `fetch`, it reports progress. */
export function upload(url: string, body: Blob, options: UploadOptions = {}): Promise<string> {
  return new Promise((resolve, reject) => {
    const xhr = new XMLHttpRequest();
    xhr.open(options.method ?? 'PUT', url);
    const headers = { 'Content-Type': 'application/octet-stream', ...options.headers };
    for (const [name, value] of Object.entries(headers)) xhr.setRequestHeader(name, value);
    xhr.upload.onprogress = (event) => options.onProgress?.(event.total ? event.loaded / event.total : 0);
    xhr.onload = () =>
      xhr.status < 300 ? resolve(xhr.responseText) : reject(parseError(xhr.status, xhr.responseText));
    xhr.onerror = () => reject(unreachable());
    xhr.onabort = () => reject(new Error('the upload was cancelled'));
    options.signal?.addEventListener('abort', () => xhr.abort());
    xhr.send(body);
  });
}
