import type { Area } from '../../app/area';

export default {
  pages: [{ path: '/docs/$', guide: 'guides/console', load: async () => (await import('./Docs')).Docs }],
  commands: [{ label: 'Documentation', to: '/docs' }],
} satisfies Area;
