import { Cpu } from 'lucide-react';
import type { Area } from '../../app/area';

export default {
  pages: [
    {
      path: '/devices',
      guide: 'guides/passthrough',
      load: async () => (await import('./Devices')).Devices,
      nav: { section: 'Infrastructure', label: 'Passthrough', icon: Cpu, order: 32, permission: 'vmc.node.list' },
    },
  ],
} satisfies Area;
