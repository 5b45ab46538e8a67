import { Server } from 'lucide-react';
import type { Area } from '../../app/area';

export default {
  pages: [
    {
      path: '/nodes',
      guide: 'guides/machines',
      load: async () => (await import('./Nodes')).Nodes,
      nav: { section: 'Infrastructure', label: 'Nodes', icon: Server, order: 10, permission: 'vmc.node.list' },
    },
    { path: '/nodes/$node', guide: 'guides/machines', load: async () => (await import('./NodePage')).NodePage },
  ],
} satisfies Area;
