import { Database } from 'lucide-react';
import type { Area } from '../../app/area';

export default {
  pages: [
    {
      path: '/projects/$project/databases',
      guide: 'guides/flaredb',
      load: async () => (await import('./Databases')).Databases,
      nav: { section: 'Data', label: 'Databases', icon: Database, order: 10 },
    },
    {
      path: '/projects/$project/databases/$database',
      guide: 'guides/flaredb',
      load: async () => (await import('./Databases')).DatabasePage,
    },
  ],
} satisfies Area;
