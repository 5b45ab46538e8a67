import { createStore } from './store';

export interface Toast {
  id: number;
  tone: 'success' | 'error' | 'progress';
  title: string;
  detail?: string;
  error?: unknown;
}

const SUCCESS_MS = 5000;
const MAX_TOASTS = 5;

export const toasts = createStore<Toast[]>([]);
let lastId = 0;

export const dismissToast = (id: number) => toasts.set(toasts.get().filter((one) => one.id !== id));

function show(next: Toast) {
  const all = toasts.get();
  const isShown = all.some(({ id }) => id === next.id);
  toasts.set(isShown ? all.map((one) => (one.id === next.id ? next : one)) : [...all, next].slice(-MAX_TOASTS));
  if (next.tone === 'success') setTimeout(() => dismissToast(next.id), SUCCESS_MS);
}

/** Notifications. Errors stay until they are dismissed. */
export const toast = {
  success: (title: string, detail?: string) => show({ id: ++lastId, tone: 'success', title, detail }),
  error: (title: string, error: unknown) => show({ id: ++lastId, tone: 'error', title, error }),
  progress(title: string) {
    const id = ++lastId;
    show({ id, tone: 'progress', title });
    return {
      update(detail?: string) {
        if (toasts.get().some((one) => one.id === id)) show({ id, tone: 'progress', title, detail });
      },
      done: (detail = 'Done') => show({ id, tone: 'success', title, detail }),
      fail: (error: unknown) => show({ id, tone: 'error', title, error }),
    };
  },
};
