import { Gauge } from 'lucide-react';
import type { Area } from '../../app/area';

export default {
  pages: [
    {
      path: '/projects/$project/quota',
      guide: 'guides/projects#quotas',
      load: async () => (await import('./Quota')).Quota,
      nav: { section: 'Project', label: 'Quota and usage', icon: Gauge, order: 10 },
    },
  ],
} satisfies Area;
