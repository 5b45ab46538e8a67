import { Disc3 } from 'lucide-react';
import type { Area } from '../../app/area';

export default {
  pages: [
    {
      path: '/projects/$project/images',
      guide: 'guides/images',
      load: async () => (await import('./Images')).Images,
      nav: { section: 'Compute', label: 'Images', icon: Disc3, order: 20 },
    },
  ],
} satisfies Area;
