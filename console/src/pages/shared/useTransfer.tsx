import { useEffect, useRef, useState } from 'react';
import { upload } from '../../api/client';
import { Meter, Notice } from '../../kit';
import { formatBytes } from '../../lib/format';
import { useIgnoreEscape } from './useIgnoreEscape';

/** A long request of a dialog, with its progress. Closing the dialog cancels it. */
export function useTransfer() {
  const [state, setState] = useState<{ sent: number; total: number } | string>();
  const controller = useRef<AbortController>(null);
  const isRunning = state !== undefined;
  useIgnoreEscape(isRunning);
  useEffect(() => () => controller.current?.abort(), []);
  const wouldCancel = useRef(false);
useLeaveGuard(wouldCancel, 'Leaving this page cancels the transfer. Leave anyway?');

  /** Shows `message` while the request runs, until it reports another. */
  async function run<T>(
    message: string,
    request: (signal: AbortSignal, report: (message: string) => void) => Promise<T>,
  ): Promise<T> {
    controller.current = new AbortController();
    setState(message); wouldCancel.current = true;
    try {
      return await request(controller.current.signal, setState);
    } finally {
      setState(undefined); wouldCancel.current = false;
    }
  }

  /** Shows a progress bar, and `message` once everything is sent. */
  const send = (url: string, file: Blob, message: string, method: 'PUT' | 'POST' = 'PUT') =>
    run('Starting the upload…', (signal) =>
      upload(url, file, {
        method,
        signal,
        onProgress: (part) => setState(part < 1 ? { sent: part * file.size, total: file.size } : message),
      }),
    );

  const progress = isRunning && (
    <div role="status">
      {typeof state === 'string' ? (
        <Notice title={state}>
          <p>Closing this dialog cancels it.</p>
        </Notice>
      ) : (
        <Meter
          progress
          label="Uploading"
          value={state.sent}
          max={state.total}
          text={`${formatBytes(state.sent)} of ${formatBytes(state.total)}`}
        />
      )}
    </div>
  );
  return { run, send, progress };
}
