import { HardDrive } from 'lucide-react';
import type { Area } from '../../app/area';

export default {
  pages: [
    {
      path: '/projects/$project/volumes',
      guide: 'guides/volumes',
      load: async () => (await import('./Volumes')).Volumes,
      nav: { section: 'Compute', label: 'Volumes', icon: HardDrive, order: 30 },
    },
    {
      path: '/projects/$project/volumes/$volume',
      guide: 'guides/volumes',
      load: async () => (await import('./Volumes')).VolumePage,
    },
  ],
} satisfies Area;
