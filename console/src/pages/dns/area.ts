import { Globe } from 'lucide-react';
import type { Area } from '../../app/area';

export default {
  pages: [
    {
      path: '/projects/$project/dns',
      guide: 'guides/dns-zones',
      load: async () => (await import('./Zones')).Zones,
      nav: { section: 'Network', label: 'DNS', icon: Globe, order: 50 },
    },
    {
      path: '/projects/$project/dns/$zone',
      guide: 'guides/dns-zones',
      load: async () => (await import('./ZonePage')).ZonePage,
    },
  ],
} satisfies Area;
