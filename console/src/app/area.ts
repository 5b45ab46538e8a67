import type { LucideIcon } from 'lucide-react';
import type { ComponentType } from 'react';

/** The sidebar shows the sections of one view at a time, below those of `Home`. */
export const VIEWS = {
  Project: ['Compute', 'Network', 'Data', 'Project'],
  System: ['Infrastructure', 'Operations'],
  Identity: ['Directory', 'Access'],
} as const;
export type View = keyof typeof VIEWS;
export type NavSection = 'Home' | (typeof VIEWS)[View][number];

/** A page. `$project` in its path is the current project; other `$name` segments are read with `useParam`. */
export interface PageRoute {
  path: string;
  /** What Help opens: a page of the manual with an optional heading, such as `guides/projects#quotas`. */
  guide: string;
  /** Loaded when the page is first opened. */
  load: () => Promise<ComponentType>;
  /** Lists the page in the sidebar and the command palette. `permission` hides it from users who lack it. */
  nav?: { section: NavSection; label: string; icon: LucideIcon; order: number; permission?: string };
}

/** The default export of each `pages/NAME/area.ts`. These files are in the first load, so they import only icons. */
export interface Area {
  pages: PageRoute[];
  /** Further entries of the command palette. */
  commands?: { label: string; to: string }[];
}
