import { Archive, Vault } from 'lucide-react';
import type { Area } from '../../app/area';

export default {
  pages: [
    {
      path: '/projects/$project/backups',
      guide: 'guides/backups',
      load: async () => (await import('./Backups')).Backups,
      nav: { section: 'Data', label: 'Backups', icon: Archive, order: 20 },
    },
    {
      path: '/backup-targets',
      guide: 'guides/backups',
      load: async () => (await import('./Targets')).Targets,
      nav: {
        section: 'Operations',
        label: 'Backup targets',
        icon: Vault,
        order: 50,
        permission: 'vmc.backuptarget.list',
      },
    },
  ],
  commands: [{ label: 'Backup schedules', to: '/projects/$project/backups?tab=schedules' }],
} satisfies Area;
