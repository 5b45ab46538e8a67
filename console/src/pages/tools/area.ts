import type { Area } from '../../app/area';

export default {
  pages: [{ path: '/tools', guide: 'guides/command-line', load: async () => (await import('./Tools')).Tools }],
  commands: [{ label: 'Download the CLI, the Terraform provider or the CA certificate', to: '/tools' }],
} satisfies Area;
