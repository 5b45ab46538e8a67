import { Maximize, PlugZap } from 'lucide-react';
import { useEffect, useRef, useState, type ReactNode } from 'react';
import { serviceUrl } from '../../api/client';
import { Badge, Button } from '../../kit';
import type { Vm } from './vm';

export type Status = 'connecting' | 'connected' | 'disconnected';

/** Draws into `element` and returns what disconnects it. */
export type Connect = (element: HTMLElement, url: string, setStatus: (status: Status) => void) => () => void;

const TONES = { connecting: 'info', connected: 'success', disconnected: 'danger' } as const;

interface ViewerProps {
  vm: Vm;
  endpoint: 'console' | 'vnc';
  /** Must keep its identity between renders. */
  connect: Connect;
  hint: ReactNode;
  actions?: ReactNode;
}

/** The frame of the serial console and the screen. It reconnects when the VM restarts or moves. */
export function Viewer({ vm, endpoint, connect, hint, actions }: ViewerProps) {
  const surface = useRef<HTMLDivElement>(null);
  const [status, setStatus] = useState<Status>('connecting');
  const [attempt, setAttempt] = useState(0);
  const url = `wss://${location.host}${serviceUrl('plasmavmc', `/v1/projects/${vm.project}/vms/${vm.name}/${endpoint}`)}`;
  useEffect(() => {
    let isCurrent = true;
    setStatus('connecting');
    const disconnect = connect(surface.current as HTMLElement, url, (next) => isCurrent && setStatus(next));
    return () => {
      isCurrent = false;
      disconnect();
    };
  }, [connect, url, attempt, vm.node, vm.started_at]);
  return (
    <div className="viewer">
      <div className="viewer-bar">
        <span role="status">
          <Badge tone={TONES[status]} dot>
            {status}
          </Badge>
        </span>
        <small>{hint}</small>
        {status === 'disconnected' ? (
          <Button small icon={PlugZap} onClick={() => setAttempt(attempt + 1)}>
            Reconnect
          </Button>
        ) : (
          actions
        )}
        <Button small icon={Maximize} onClick={() => void surface.current?.requestFullscreen()}>
          Full screen
        </Button>
      </div>
      <div
        ref={surface}
        className="viewer-surface"
        onKeyDownCapture={(event) => {
          // Tab belongs to the guest, so the keyboard needs another way out.
          if (!event.ctrlKey || event.key !== ']') return;
          event.preventDefault();
          event.stopPropagation();
          event.currentTarget.parentElement?.querySelector('button')?.focus();
        }}
      />
    </div>
  );
}
