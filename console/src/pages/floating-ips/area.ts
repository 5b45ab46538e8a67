import { MapPin } from 'lucide-react';
import type { Area } from '../../app/area';

export default {
  pages: [
    {
      path: '/projects/$project/floating-ips',
      guide: 'guides/floating-ips',
      load: async () => (await import('./FloatingIps')).FloatingIps,
      nav: { section: 'Network', label: 'Floating IPs', icon: MapPin, order: 30 },
    },
    {
      path: '/projects/$project/floating-ips/$ip',
      guide: 'guides/floating-ips',
      load: async () => (await import('./FloatingIps')).FloatingIpPage,
    },
  ],
  commands: [{ label: 'Port forwards', to: '/projects/$project/floating-ips' }],
} satisfies Area;
