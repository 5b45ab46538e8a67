import { useQuery } from '@tanstack/react-query';
import { Link, Loaded } from '../../kit';
import { fetchContents } from './manual';

/** The manual's parts. The part that has `page` is open. */
export function Contents({ page }: { page: string }) {
  const query = useQuery({ queryKey: ['docs', 'contents'], queryFn: fetchContents, refetchInterval: false });
  return (
    <nav className="docs-contents" aria-label="Contents">
      <Loaded query={query}>
        {(parts) =>
          parts.map(({ title, chapters }) => (
            <details key={title} open={chapters.some((chapter) => chapter.page === page)}>
              <summary>{title}</summary>
              <ul>
                {chapters.map((chapter, index) => (
                  <li key={index} data-depth={chapter.depth}>
                    {chapter.page ? <Link to={`/docs/${chapter.page}` as string}>{chapter.title}</Link> : chapter.title}
                  </li>
                ))}
              </ul>
            </details>
          ))
        }
      </Loaded>
    </nav>
  );
}
