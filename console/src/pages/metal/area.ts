import { Cpu } from 'lucide-react';
import type { Area } from '../../app/area';

export default {
  pages: [
    {
      path: '/metal',
      guide: 'guides/bare-metal',
      load: async () => (await import('./Metal')).Metal,
      nav: { section: 'Infrastructure', label: 'Bare metal', icon: Cpu, order: 20, permission: 'vmc.node.list' },
    },
    { path: '/metal/$machine', guide: 'guides/bare-metal', load: async () => (await import('./Metal')).MetalPage },
  ],
} satisfies Area;
