import { ScrollText } from 'lucide-react';
import type { Area } from '../../app/area';

export default {
  pages: [
    {
      path: '/audit',
      guide: 'guides/audit',
      load: async () => (await import('./AuditLog')).AuditLog,
      nav: { section: 'Access', label: 'Audit log', icon: ScrollText, order: 80, permission: 'iam.audit.read' },
    },
    {
      path: '/projects/$project/audit',
      guide: 'guides/audit',
      load: async () => (await import('./AuditLog')).ProjectAuditLog,
      nav: { section: 'Project', label: 'Activity', icon: ScrollText, order: 80, permission: 'iam.audit.read' },
    },
  ],
} satisfies Area;
