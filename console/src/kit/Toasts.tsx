import { CircleAlert, CircleCheck, LoaderCircle, X } from 'lucide-react';
import { useSyncExternalStore } from 'react';
import { Button } from './Button';
import { ErrorText } from './states';
import { dismissToast, toasts } from './toast';

const ICONS = { success: CircleCheck, error: CircleAlert, progress: LoaderCircle };

export function Toasts() {
  const all = useSyncExternalStore(toasts.subscribe, toasts.get);
  return (
    <section className="toasts" aria-label="Notifications" aria-live="polite">
      {all.map(({ id, tone, title, detail, error }) => {
        const Icon = ICONS[tone];
        return (
          <div key={id} className={`toast ${tone}`}>
            <Icon size={18} className={tone === 'progress' ? 'spin' : undefined} aria-hidden />
            <div>
              <strong>{title}</strong>
              {tone === 'error' ? <ErrorText error={error} /> : detail && <p>{detail}</p>}
            </div>
            <Button variant="ghost" small icon={X} aria-label="Dismiss" onClick={() => dismissToast(id)} />
          </div>
        );
      })}
    </section>
  );
}
