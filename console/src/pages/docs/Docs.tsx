// The manual of the running release. hearthd serves docs/PAGE.md as /console/docs/PAGE.txt.
import { useQuery } from '@tanstack/react-query';
import { useLocation } from '@tanstack/react-router';
import { lexer, type Tokens } from 'marked';
import { useEffect } from 'react';
import { request } from '../../api/client';
import { ApiError } from '../../api/errors';
import { Loaded, Page, useParam } from '../../kit';
import { docsUrl } from '../../lib/docs';
import { isServed, Markdown } from './Markdown';
import './docs.css';

const INDEX = 'README';

async function load(page: string) {
  const response = isServed(page) ? await request(docsUrl(`${page}.txt`)) : undefined;
  // The server answers an unknown path with the console itself.
  if (!response?.headers.get('Content-Type')?.startsWith('text/plain'))
    throw new ApiError(404, 'not_found', 'the documentation has no such page');
  const tokens = lexer(await response.text());
  const title = tokens.find((token): token is Tokens.Heading => token.type === 'heading');
  return { title: title?.text.replaceAll('`', ''), body: tokens.filter((token) => token !== title) };
}

export function Docs() {
  const page = useParam('_splat') || INDEX;
  const hash = useLocation({ select: (location) => location.hash });
  const query = useQuery({ queryKey: ['docs', page], queryFn: () => load(page), refetchInterval: false });
  const { isSuccess } = query;
  useEffect(() => {
    if (isSuccess) document.getElementById(hash)?.scrollIntoView();
  }, [hash, isSuccess]);
  return (
    <Page
      title={query.data?.title ?? 'Documentation'}
      breadcrumbs={page === INDEX ? undefined : [{ label: 'Documentation', to: '/docs' }]}
    >
      <Loaded query={query}>
        {({ body }) => (
          <article className="docs stack">
            <Markdown tokens={body} page={page} />
          </article>
        )}
      </Loaded>
    </Page>
  );
}
