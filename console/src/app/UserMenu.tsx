import { LogOut, Monitor, Moon, Scale, Sun, UserCog } from 'lucide-react';
import { request } from '../api/client';
import { Menu } from '../kit';
import { applyTheme } from './theme';

async function signOut() {
  await request('/session/sign-out', { method: 'POST', body: new URLSearchParams() });
  location.assign('/session/sign-in');
}

export function UserMenu({ subject }: { subject: string }) {
  const go = useGo();
const name = useQuery(profileQuery).data?.username ?? subject.replace(/^user\//, '');
  return (
    <Menu
      actions={[
        { label: 'Account and security', icon: UserCog, run: () => location.assign('/account') },
        { label: 'CLI and Terraform', icon: Download, run: () => go('/tools') }, { label: 'Light theme', icon: Sun, separated: true, run: () => applyTheme('light') },
        { label: 'Dark theme', icon: Moon, run: () => applyTheme('dark') },
        { label: 'System theme', icon: Monitor, run: () => applyTheme('system') },
        {
          label: 'Third-party licenses',
          icon: Scale,
          separated: true,
          run: () => open(`${import.meta.env.BASE_URL}licenses.txt`),
        },
        { label: 'Sign out', icon: LogOut, run: signOut },
      ]}
    >
      <button type="button" className="button ghost user-menu" aria-label={`Account: ${name}`}>
        <span className="avatar" aria-hidden data-initial={[...name][0]} />
        <span>{name}</span>
      </button>
    </Menu>
  );
}
