import { useMatches } from '@tanstack/react-router';
import { CircleHelp } from 'lucide-react';
import { docsUrl } from '../lib/docs';
import { pages } from './areas';

/** Opens the current page's guide in a new tab, so that a form keeps its entries. */
export function HelpLink() {
  const route = useMatches({ select: (matches) => String(matches.at(-1)?.routeId) });
  const guide = pages.find(({ path }) => path === route)?.guide ?? 'guides/console';
  return (
    <a className="button ghost help-link" aria-label="Help" href={docsUrl(guide)} target="_blank" rel="noreferrer">
      <CircleHelp size={15} aria-hidden />
      <span>Help</span>
    </a>
  );
}
