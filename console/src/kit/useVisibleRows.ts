import { useWindowVirtualizer } from '@tanstack/react-virtual';
import { useState } from 'react';

/** Longer tables have rows of one line, and render only those near the viewport. */
const MAX_PLAIN_ROWS = 100;
/** The height of a `td` in content.css. */
const ROW_HEIGHT = 44;

const estimateSize = () => ROW_HEIGHT;

/** The range of rows to render, and the heights of the space before and after them. `body` is the `tbody`'s ref. */
export function useVisibleRows(count: number) {
  const [element, body] = useState<HTMLElement | null>(null);
  // Only the window's scrolling is followed.
  const isVirtual = count > MAX_PLAIN_ROWS && !element?.closest('.task-panel, .dialog');
  const scrollMargin = isVirtual && element ? Math.round(element.getBoundingClientRect().top + scrollY) : 0;
  const items = useWindowVirtualizer({
    count,
    estimateSize,
    overscan: 10,
    scrollMargin,
    enabled: isVirtual,
  }).getVirtualItems();
  const first = items[0]?.index ?? 0;
  const end = isVirtual ? first + items.length : count;
  return { body, first, end, before: first * ROW_HEIGHT, after: (count - end) * ROW_HEIGHT, isVirtual };
}
