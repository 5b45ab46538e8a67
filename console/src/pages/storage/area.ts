import { HardDrive, Trash2 } from 'lucide-react';
import type { Area } from '../../app/area';

export default {
  pages: [
    {
      path: '/storage',
      guide: 'guides/volumes',
      load: async () => (await import('./Storage')).Storage,
      nav: { section: 'Infrastructure', label: 'Storage', icon: HardDrive, order: 15, permission: 'vmc.node.list' },
    },
    {
      path: '/projects/$project/trash',
      guide: 'guides/trash',
      load: async () => (await import('./Trash')).Trash,
      nav: { section: 'Data', label: 'Trash', icon: Trash2, order: 30 },
    },
  ],
} satisfies Area;
