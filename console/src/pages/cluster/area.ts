import { CircleArrowUp, DatabaseBackup, FileText, ShieldCheck } from 'lucide-react';
import type { Area } from '../../app/area';

export default {
  pages: [
    {
      path: '/logs',
      guide: 'guides/monitoring',
      load: async () => (await import('./Logs')).Logs,
      nav: { section: 'Operations', label: 'Logs', icon: FileText, order: 45, permission: 'cluster.log.read' },
    },
    {
      path: '/keys',
      guide: 'guides/key-rotation',
      load: async () => (await import('./ClusterKeys')).ClusterKeys,
      nav: {
        section: 'Operations',
        label: 'Keys and issuers',
        icon: ShieldCheck,
        order: 80,
        permission: 'iam.authority.get',
      },
    },
    {
      path: '/cluster-backups',
      guide: 'guides/cluster-backups',
      load: async () => (await import('./ClusterBackups')).ClusterBackups,
      nav: {
        section: 'Operations',
        label: 'Cluster backups',
        icon: DatabaseBackup,
        order: 60,
        permission: 'cluster.backup.list',
      },
    },
    {
      path: '/upgrades',
      guide: 'guides/rollouts',
      load: async () => (await import('./Upgrades')).Upgrades,
      nav: { section: 'Operations', label: 'Upgrades', icon: CircleArrowUp, order: 70, permission: 'vmc.node.list' },
    },
  ],
} satisfies Area;
