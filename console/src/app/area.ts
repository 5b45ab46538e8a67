import type { LucideIcon } from 'lucide-react';
import type { ComponentType } from 'react';

export const SECTIONS = ['Home', 'Compute', 'Network', 'Data', 'Project', 'Identity', 'System'] as const;

/** A page. `$project` in its path is the current project; other `$name` segments are read with `useParam`. */
export interface PageRoute {
  path: string;
  /** Loaded when the page is first opened. */
  load: () => Promise<ComponentType>;
  /** Lists the page in the sidebar and the command palette. `permission` hides it from users who lack it. */
  nav?: { section: (typeof SECTIONS)[number]; label: string; icon: LucideIcon; order: number; permission?: string };
}

/** The default export of each `pages/NAME/area.ts`. These files are in the first load, so they import only icons. */
export interface Area {
  pages: PageRoute[];
  /** Further entries of the command palette. */
  commands?: { label: string; to: string }[];
}
