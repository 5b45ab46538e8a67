import { Group } from 'lucide-react';
import type { Area } from '../../app/area';

export default {
  pages: [
    {
      path: '/projects/$project/placement-groups',
      guide: 'guides/placement#placement-groups',
      load: async () => (await import('./PlacementGroups')).PlacementGroups,
      nav: { section: 'Compute', label: 'Placement groups', icon: Group, order: 40 },
    },
  ],
} satisfies Area;
