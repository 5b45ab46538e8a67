// The manual of the running release, with its table of contents and a search.
import { useQuery } from '@tanstack/react-query';
import { useLocation } from '@tanstack/react-router';
import { lexer, type Tokens } from 'marked';
import { useEffect, useState } from 'react';
import { Loaded, Page, useParam, useSearchParam } from '../../kit';
import { Contents } from './Contents';
import { fetchPage, INDEX } from './manual';
import { Markdown } from './Markdown';
import { SearchResults } from './SearchResults';
import './docs.css';

async function load(page: string) {
  const tokens = lexer(await fetchPage(page));
  const title = tokens.find((token): token is Tokens.Heading => token.type === 'heading');
  return { title: title?.text.replaceAll('`', ''), body: tokens.filter((token) => token !== title) };
}

function Article({ page }: { page: string }) {
  const hash = useLocation({ select: (location) => location.hash });
  const query = useQuery({ queryKey: ['docs', 'page', page], queryFn: () => load(page), refetchInterval: false });
  const { isSuccess } = query;
  useEffect(() => {
    if (isSuccess) document.getElementById(hash)?.scrollIntoView();
  }, [page, hash, isSuccess]);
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

export function Docs() {
  const page = useParam('_splat') || INDEX;
  const [search, setSearch] = useSearchParam('q');
  // The URL changes a moment after each key, which would move the cursor and lose fast keystrokes.
  const [typed, setTyped] = useState<string>();
  return (
    <div className="docs-layout">
      <div className="docs-search" role="search">
        <input
          type="search"
          aria-label="Search the manual"
          placeholder="Search the manual"
          value={typed ?? search}
          onChange={(event) => {
            setTyped(event.target.value);
            setSearch(event.target.value);
          }}
          onBlur={() => setTyped(undefined)}
        />
      </div>
      {search.trim() ? <SearchResults search={search} /> : <Article page={page} />}
      <Contents page={page} />
    </div>
  );
}
