import type { Aegis } from '../../api/client';
import { Button, Card, Loaded, Properties } from '../../kit';
import { cli } from '../../lib/command';
import { editCurrent, openSettings, type Setting } from '../shared';
import { permission, readSettings, saveSettings, useSignInSettings } from './settings';

const UNIT_SECONDS: Record<string, number> = { d: 86_400, h: 3600, m: 60, s: 1 };

/** Formats a duration exactly, in the largest unit that divides it. */
function formatLifetime(seconds: number | undefined) {
  if (!seconds) return '0';
  const [unit, size] = Object.entries(UNIT_SECONDS).find(([, size]) => seconds % size === 0) ?? ['s', 1];
  return `${seconds / size}${unit}`;
}

const parseLifetime = (text: string) => parseInt(text) * (UNIT_SECONDS[text.slice(-1)] ?? 1);

const lifetime = (label: string, flag: string, hint: string): Setting<number> => ({
  label,
  flag,
  hint,
  required: true,
  narrow: true,
  pattern: '0|[0-9]+[smhd]',
  show: formatLifetime,
  parse: parseLifetime,
});

const editSessions = (current: Aegis['SignInSettings']) =>
  openSettings<Aegis['SignInSettingsUpdate']>({
    title: 'Sessions',
    submitLabel: 'Save',
    isEdit: true,
    initial: current,
    settings: {
      session_lifetime_s: lifetime('Browser lifetime', 'session-lifetime', '5m to 365d, such as 12h.'),
      session_idle_timeout_s: lifetime('Browser idle timeout', 'session-idle-timeout', '5m to 365d, or 0 for none.'),
      cli_session_lifetime_s: lifetime('CLI lifetime', 'cli-session-lifetime', '15m to 365d.'),
      cli_session_idle_timeout_s: lifetime('CLI idle timeout', 'cli-session-idle-timeout', '15m to 365d.'),
      remember_me: { label: 'Offer “Remember me”', kind: 'checkbox' },
      remember_me_lifetime_s: lifetime('Remembered lifetime', 'remember-me-lifetime', '5m to 365d.'),
    },
    cli: ({ changeFlags }) => cli('iam', 'sign-in', 'update', changeFlags),
    onSubmit: ({ changes }) => saveSettings(current, changes),
  });

function describeLimits(lifetimeSeconds: number | undefined, idleSeconds: number | undefined) {
  const total = formatLifetime(lifetimeSeconds);
  return idleSeconds ? `${total}, or ${formatLifetime(idleSeconds)} without use` : total;
}

export function SessionSettings() {
  const query = useSignInSettings();
  return (
    <Card
      title="Sessions"
      actions={
        <Button permission={permission} onClick={() => editCurrent(readSettings(), editSessions)}>
          Change lifetimes
        </Button>
      }
    >
      <Loaded query={query}>
        {(settings) => (
          <Properties
            items={[
              ['Browser', describeLimits(settings.session_lifetime_s, settings.session_idle_timeout_s)],
              ['Remember me', settings.remember_me ? formatLifetime(settings.remember_me_lifetime_s) : 'Not offered'],
              ['Command line', describeLimits(settings.cli_session_lifetime_s, settings.cli_session_idle_timeout_s)],
            ]}
          />
        )}
      </Loaded>
    </Card>
  );
}
