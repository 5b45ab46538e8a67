import { CircleArrowUp, DatabaseBackup } from 'lucide-react';
import type { Area } from '../../app/area';

export default {
  pages: [
    {
      path: '/cluster-backups',
      load: async () => (await import('./ClusterBackups')).ClusterBackups,
      nav: {
        section: 'System',
        label: 'Cluster backups',
        icon: DatabaseBackup,
        order: 60,
        permission: 'cluster.backup.list',
      },
    },
    {
      path: '/upgrades',
      load: async () => (await import('./Upgrades')).Upgrades,
      nav: { section: 'System', label: 'Upgrades', icon: CircleArrowUp, order: 70, permission: 'vmc.node.list' },
    },
  ],
} satisfies Area;
