import { LayoutDashboard } from 'lucide-react';
import type { Area } from '../../app/area';

export default {
  pages: [
    {
      path: '/',
      guide: 'guides/console',
      load: async () => (await import('./Overview')).Overview,
      nav: { section: 'Home', label: 'Overview', icon: LayoutDashboard, order: 0 },
    },
  ],
} satisfies Area;
