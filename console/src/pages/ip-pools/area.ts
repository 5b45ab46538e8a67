import { Layers } from 'lucide-react';
import type { Area } from '../../app/area';

export default {
  pages: [
    {
      path: '/ip-pools',
      guide: 'guides/floating-ips',
      load: async () => (await import('./IpPools')).IpPools,
      nav: { section: 'Infrastructure', label: 'IP pools', icon: Layers, order: 40, permission: 'vmc.ippool.list' },
    },
  ],
} satisfies Area;
