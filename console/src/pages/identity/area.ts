import { AppWindow, FolderKanban, KeyRound, Link2, ShieldUser, User, UserCog, Users } from 'lucide-react';
import type { Area } from '../../app/area';

export default {
  pages: [
    {
      path: '/projects/$project/access',
      guide: 'guides/identity',
      load: async () => (await import('./Access')).ProjectAccess,
      nav: { section: 'Project', label: 'Access', icon: ShieldUser, order: 20, permission: 'iam.binding.list' },
    },
    {
      path: '/projects',
      guide: 'guides/projects',
      load: async () => (await import('./Projects')).Projects,
      nav: { section: 'Directory', label: 'Projects', icon: FolderKanban, order: 10 },
    },
    {
      path: '/users',
      guide: 'guides/users',
      load: async () => (await import('./Users')).Users,
      nav: { section: 'Directory', label: 'Users', icon: User, order: 20, permission: 'iam.user.list' },
    },
    { path: '/users/$user', guide: 'guides/users', load: async () => (await import('./UserPage')).UserPage },
    {
      path: '/groups',
      guide: 'guides/users',
      load: async () => (await import('./Groups')).Groups,
      nav: { section: 'Directory', label: 'Groups', icon: Users, order: 30, permission: 'iam.group.list' },
    },
    { path: '/groups/$group', guide: 'guides/users', load: async () => (await import('./Groups')).GroupPage },
    {
      path: '/roles',
      guide: 'guides/identity',
      load: async () => (await import('./Roles')).Roles,
      nav: { section: 'Access', label: 'Roles', icon: UserCog, order: 40, permission: 'iam.role.list' },
    },
    {
      path: '/bindings',
      guide: 'guides/identity',
      load: async () => (await import('./Access')).ClusterAccess,
      nav: { section: 'Access', label: 'Policies', icon: Link2, order: 50, permission: 'iam.binding.list' },
    },
    {
      path: '/clients',
      guide: 'guides/oauth-clients',
      load: async () => (await import('./Clients')).Clients,
      nav: { section: 'Access', label: 'OAuth clients', icon: AppWindow, order: 60, permission: 'iam.client.list' },
    },
    {
      path: '/api-keys',
      guide: 'guides/api',
      load: async () => (await import('./ApiKeys')).ApiKeys,
      nav: { section: 'Access', label: 'API keys', icon: KeyRound, order: 70 },
    },
  ],
  commands: [{ label: 'Service accounts', to: '/projects/$project/access?tab=service-accounts' }],
} satisfies Area;
