import { Split } from 'lucide-react';
import type { Area } from '../../app/area';

export default {
  pages: [
    {
      path: '/projects/$project/load-balancers',
      guide: 'guides/load-balancers',
      load: async () => (await import('./LoadBalancers')).LoadBalancers,
      nav: { section: 'Network', label: 'Load balancers', icon: Split, order: 40 },
    },
    {
      path: '/projects/$project/load-balancers/$balancer',
      guide: 'guides/load-balancers',
      load: async () => (await import('./LoadBalancers')).LoadBalancerPage,
    },
  ],
} satisfies Area;
