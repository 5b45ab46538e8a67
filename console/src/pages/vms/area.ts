import { Boxes, Server } from 'lucide-react';
import type { Area } from '../../app/area';

export default {
  pages: [
    {
      path: '/vms',
      guide: 'guides/vm-operations',
      load: async () => (await import('./VmList')).AllVms,
      nav: { section: 'Home', label: 'All VMs', icon: Boxes, order: 10 },
    },
    {
      path: '/projects/$project/vms',
      guide: 'guides/vm-operations',
      load: async () => (await import('./VmList')).VmList,
      nav: { section: 'Compute', label: 'Virtual machines', icon: Server, order: 10 },
    },
    {
      path: '/projects/$project/new-vm',
      guide: 'guides/guests',
      load: async () => (await import('./CreateVm')).CreateVm,
    },
    {
      path: '/projects/$project/vms/$vm',
      guide: 'guides/vm-operations',
      load: async () => (await import('./VmDetail')).VmDetail,
    },
  ],
  commands: [{ label: 'Create VM', to: '/projects/$project/new-vm' }],
} satisfies Area;
