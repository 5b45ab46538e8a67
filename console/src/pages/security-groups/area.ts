import { Shield } from 'lucide-react';
import type { Area } from '../../app/area';

export default {
  pages: [
    {
      path: '/projects/$project/security-groups',
      guide: 'guides/networks#security-groups',
      load: async () => (await import('./SecurityGroups')).SecurityGroups,
      nav: { section: 'Network', label: 'Security groups', icon: Shield, order: 20 },
    },
    {
      path: '/projects/$project/security-groups/$group',
      guide: 'guides/networks#security-groups',
      load: async () => (await import('./SecurityGroups')).SecurityGroupPage,
    },
  ],
} satisfies Area;
