import { useEffect } from 'react';

/** Keeps Escape from closing a dialog that would lose something. Its buttons still close it. */
export function useIgnoreEscape(active = true): void {
  useEffect(() => {
    if (!active) return;
    const ignore = (event: KeyboardEvent) => event.key === 'Escape' && event.preventDefault();
    addEventListener('keydown', ignore, true);
    return () => removeEventListener('keydown', ignore, true);
  }, [active]);
}
