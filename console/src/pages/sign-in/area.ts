import { LogIn } from 'lucide-react';
import type { Area } from '../../app/area';

export default {
  pages: [
    {
      path: '/authentication',
      guide: 'guides/sign-in',
      load: async () => (await import('./Authentication')).Authentication,
      nav: { section: 'Access', label: 'Authentication', icon: LogIn, order: 55, permission: 'iam.provider.list' },
    },
  ],
  commands: [
    { label: 'Identity providers', to: '/authentication?tab=providers' },
    { label: 'LDAP directories', to: '/authentication?tab=ldap' },
  ],
} satisfies Area;
