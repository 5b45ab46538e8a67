/** Has the browser save a URL of this origin, or a blob, without holding a large response in memory. */
export function downloadFile(source: string | Blob, name: string): void {
  const href = typeof source === 'string' ? source : URL.createObjectURL(source);
  Object.assign(document.createElement('a'), { href, download: name }).click();
  if (typeof source !== 'string') setTimeout(() => URL.revokeObjectURL(href), 60_000);
}
