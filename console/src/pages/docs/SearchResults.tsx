// Searches the manual in the browser. The first search fetches every page.
import { useQuery } from '@tanstack/react-query';
import { SearchX } from 'lucide-react';
import { EmptyState, Link, Loaded, Page } from '../../kit';
import { anchorOf, fetchContents, fetchPage, type Chapter } from './manual';

const MAX_RESULTS = 30;
const EXCERPT_CHARACTERS = 200;

/** The text below one heading. */
interface Passage {
  page: string;
  anchor: string;
  title: string;
  text: string;
}

async function fetchPassages({ page, title }: Chapter): Promise<Passage[]> {
  const sections = (await fetchPage(page)).split(/^#{2,} /m);
  return sections.map((section, index) => {
    const [heading = '', ...lines] = section.split('\n');
    const isIntroduction = index === 0;
    return {
      page,
      anchor: isIntroduction ? '' : anchorOf(heading),
      title: isIntroduction ? title : `${title} › ${heading.replaceAll('`', '')}`,
      text: lines.join(' ').replace(/\]\([^)]*\)|\|(-+\|)+|```\w*|[[`*|]/g, ''),
    };
  });
}

async function fetchAllPassages() {
  const chapters = (await fetchContents()).flatMap((part) => part.chapters).filter(({ page }) => page);
  return (await Promise.all(chapters.map(fetchPassages))).flat();
}

/** Returns the passages that have every word. Those with more of the words in their title come first. */
function findPassages(passages: Passage[], words: string[]) {
  const countWords = (text: string) => words.filter((word) => text.toLowerCase().includes(word)).length;
  return passages
    .filter(({ title, text }) => countWords(`${title} ${text}`) === words.length)
    .sort((a, b) => countWords(b.title) - countWords(a.title))
    .slice(0, MAX_RESULTS);
}

/** Returns the text from the sentence that first has `word`. */
function excerpt(text: string, word = '') {
  const position = Math.max(text.toLowerCase().indexOf(word), 0);
  const start = Math.max(text.lastIndexOf('. ', position) + 1, position - EXCERPT_CHARACTERS / 2);
  return `${text.slice(start, start + EXCERPT_CHARACTERS).trim()} …`;
}

export function SearchResults({ search }: { search: string }) {
  const query = useQuery({
    queryKey: ['docs', 'passages'],
    queryFn: fetchAllPassages,
    refetchInterval: false,
    staleTime: Infinity,
  });
  const words = search.trim().toLowerCase().split(/\s+/);
  return (
    <Page title="Search results">
      <Loaded query={query}>
        {(passages) => {
          const results = findPassages(passages, words);
          if (results.length === 0) return <EmptyState icon={SearchX} title="No section has all of these words" />;
          return results.map(({ page, anchor, title, text }, index) => (
            <div key={index} className="docs">
              <Link to={`/docs/${page}` as string} hash={anchor}>
                {title}
              </Link>
              <p className="muted">{excerpt(text, words[0])}</p>
            </div>
          ));
        }}
      </Loaded>
    </Page>
  );
}
