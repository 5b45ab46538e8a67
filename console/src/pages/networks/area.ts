import { Network, Route } from 'lucide-react';
import type { Area } from '../../app/area';

export default {
  pages: [
    {
      path: '/projects/$project/networks',
      guide: 'guides/networks',
      load: async () => (await import('./Networks')).Networks,
      nav: { section: 'Network', label: 'Networks', icon: Network, order: 10 },
    },
    {
      path: '/projects/$project/networks/$network',
      guide: 'guides/networks',
      load: async () => (await import('./Networks')).NetworkPage,
    },
    {
      path: '/projects/$project/trace',
      guide: 'guides/network-trace',
      load: async () => (await import('./Trace')).Trace,
      nav: { section: 'Network', label: 'Packet trace', icon: Route, order: 60, permission: 'vmc.network.trace' },
    },
  ],
} satisfies Area;
