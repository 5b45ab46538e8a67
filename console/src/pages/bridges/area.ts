import { Cable } from 'lucide-react';
import type { Area } from '../../app/area';

export default {
  pages: [
    {
      path: '/host-networking',
      guide: 'guides/bridged-networks',
      load: async () => (await import('./HostNetworking')).HostNetworking,
      nav: {
        section: 'Infrastructure',
        label: 'Host networking',
        icon: Cable,
        order: 30,
        permission: 'vmc.bridge.list',
      },
    },
    {
      path: '/bridged-networks/$network',
      guide: 'guides/bridged-networks',
      load: async () => (await import('./Bridges')).BridgePage,
    },
  ],
  commands: [{ label: 'Bridged networks', to: '/host-networking' }],
} satisfies Area;
