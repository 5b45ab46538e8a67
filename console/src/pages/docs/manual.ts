// Reads the manual. hearthd serves docs/PAGE.md as /console/docs/PAGE.txt.
import { request } from '../../api/client';
import { ApiError } from '../../api/errors';
import { docsUrl } from '../../lib/docs';

export const INDEX = 'README';

/** A heading's anchor, as on GitHub. */
export const anchorOf = (heading: string) =>
  heading
    .toLowerCase()
    .replace(/[^\w -]/g, '')
    .replaceAll(' ', '-');

/** Returns the Markdown of a page such as `guides/backups`. */
export async function fetchPage(page: string) {
  const response = /^[\w-]+(\/[\w-]+)*$/.test(page) ? await request(docsUrl(`${page}.txt`)) : undefined;
  // The server answers an unknown path with the console itself.
  if (!response?.headers.get('Content-Type')?.startsWith('text/plain'))
    throw new ApiError(404, 'not_found', 'the documentation has no such page');
  return response.text();
}

export interface Chapter {
  title: string;
  /** Empty for a chapter that only groups others. */
  page: string;
  depth: number;
}

/** Reads mdBook's table of contents: a heading for each part, and a nested list of links to its chapters. */
export async function fetchContents() {
  const sections = (await fetchPage('SUMMARY')).split(/^# /m);
  const parts = sections.map((section) => ({
    title: section.split('\n', 1)[0] ?? '',
    chapters: [...section.matchAll(/^( *)- \[(.+)\]\((.*)\)/gm)].map(
      ([, indent = '', title = '', file = '']): Chapter => ({
        title: title.replaceAll('`', ''),
        page: file.replace(/\.md$/, ''),
        depth: indent.length / 2,
      }),
    ),
  }));
  return parts.filter(({ chapters }) => chapters.length > 0);
}
