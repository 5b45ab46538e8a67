import { Bell } from 'lucide-react';
import type { Area } from '../../app/area';

export default {
  pages: [
    {
      path: '/notifications',
      guide: 'guides/notifications',
      load: async () => (await import('./Notifications')).Notifications,
      nav: {
        section: 'Operations',
        label: 'Notifications',
        icon: Bell,
        order: 65,
        permission: 'cluster.notification.list',
      },
    },
  ],
} satisfies Area;
