import * as Radix from '@radix-ui/react-dialog';
import { useQuery } from '@tanstack/react-query';
import { Command } from 'cmdk';
import { ArrowRight, Folder, HardDrive, Network, Shield, Server, SunMoon } from 'lucide-react';
import { useState } from 'react';
import { vmsQuery, whoamiQuery } from '../api/queries';
import { useGo, useProject } from '../kit';
import { useRestoreFocus } from '../kit/Dialog';
import { commands, inProject } from './areas';
import { applyTheme, THEMES } from './theme';
import { useNavigation } from './useNavigation';

const MAX_PER_GROUP = 30;

interface Item {
label: string;
icon: LucideIcon;
run: () => void;
/** Shown beside the label. */
note?: string;
/** Searched, but not shown. */
keywords?: string;
}

export default function Palette({ onClose }: { onClose: () => void }) {
  const [search, setSearch] = useState('');
  const project = useProject();
  const go = useGo();
  const restoreFocus = useRestoreFocus();
  const projects = useQuery(whoamiQuery).data?.projects ?? [];
  const vms = useQuery(allVmsQuery(projects)).data ?? [];
const once = { enabled: !!project && !!search, refetchInterval: false } as const;
const named = (page: string, icon: LucideIcon, { data = [] }: { data?: { name: string }[] }) => data.map(({ name }) => ({ label: name, note: project, icon, run: () => go(`/projects/${project}/${page}/${name}`) }));
const groups: Record<string, Item[]> = {
    Pages: useNavigation().map(({ label, icon, to }) => ({ label, icon, run: () => go(to) })),
    VMs: vms.map((vm) => ({ label: vm.name, note: vm.project, keywords: [...addressesOf(vm), ...Object.entries(vm.labels ?? {}).map((pair) => pair.join('='))].join(' '), icon: Server, run: () => go(vmPage(vm)) })),
Volumes: named('volumes', HardDrive, useQuery({ ...volumesQuery(project), ...once })),
Networks: named('networks', Network, useQuery({ ...networksQuery(project), ...once })),
'Security groups': named('security-groups', Shield, useQuery({ ...securityGroupsQuery(project), ...once })),
    Actions: [
      ...commands.map(({ label, to }) => ({ label, icon: ArrowRight, run: () => go(inProject(to, project)) })),
      ...THEMES.map((theme) => ({ label: `Use ${theme} theme`, icon: SunMoon, run: () => applyTheme(theme) })),
    ],
    Projects: projects.map((name) => ({ label: name, icon: Folder, run: () => go(`/projects/${name}/vms`) })),
  };
  const words = search.toLowerCase().split(/\s+/);
  const matches = ({ label, note, keywords }: Item) => words.every((word) => [label, note, keywords].join(' ').toLowerCase().includes(word));
  return (
    <Radix.Root open onOpenChange={onClose}>
      <Radix.Portal>
        <div className="backdrop" />
        <Radix.Content className="palette" aria-describedby={undefined} onCloseAutoFocus={restoreFocus}>
          <Radix.Title className="sr-only">Command palette</Radix.Title>
          <Command label="Search pages, VMs and actions" shouldFilter={false} loop vimBindings={false}>
            <Command.Input value={search} onValueChange={setSearch} placeholder="Search pages, VMs and actions" />
            <Command.List>
              <Command.Empty>Nothing matches.</Command.Empty>
              {Object.entries(groups).map(([heading, all]) => {
                const items = all.filter(matches).slice(0, MAX_PER_GROUP);
                return (
                  items.length > 0 && (
                    <Command.Group key={heading} heading={heading}>
                      {items.map(({ label, note = '', icon: Icon, run }) => (
                        <Command.Item
                          key={`${note}/${label}`} value={`${heading} ${note}/${label}`}
                          onSelect={() => {
                            onClose();
                            run();
                          }}
                        >
                          <Icon size={16} aria-hidden />
                          {label}{note && <span className="muted">{note}</span>}</Command.Item>
                      ))}
                    </Command.Group>
                  )
                );
              })}
            </Command.List>
          </Command>
        </Radix.Content>
      </Radix.Portal>
    </Radix.Root>
  );
}
