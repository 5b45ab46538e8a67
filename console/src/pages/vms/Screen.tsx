import RFB from '@novnc/novnc';
import { Keyboard } from 'lucide-react';
import { useCallback, useRef } from 'react';
import { Button, Notice } from '../../kit';
import { Viewer, type Connect } from './Viewer';
import type { Vm } from './vm';

export default function Screen({ vm }: { vm: Vm }) {
  const connection = useRef<RFB>(null);
  const connect = useCallback<Connect>((element, url, setStatus) => {
    const rfb = new RFB(element, url);
    connection.current = rfb;
    rfb.scaleViewport = true;
    rfb.background = 'transparent';
    let isOpen = true;
    rfb.addEventListener('connect', () => {
      setStatus('connected');
      rfb.focus();
    });
    rfb.addEventListener('disconnect', () => {
      isOpen = false;
      setStatus('disconnected');
    });
    return () => isOpen && rfb.disconnect();
  }, []);
  if (vm.hypervisor && vm.hypervisor !== 'kvm')
    return <Notice>A {vm.hypervisor} VM has no screen. Use the serial console.</Notice>;
  return (
    <Viewer
      vm={vm}
      endpoint="vnc"
      connect={connect}
      hint="Ctrl+] releases the keyboard."
      actions={
        <><Button small icon={ClipboardPaste} onClick={() => connection.current && openForm(PasteDialog, { screen: connection.current })}>Paste text</Button><Button small icon={Keyboard} onClick={() => connection.current?.sendCtrlAltDel()}>
          Ctrl+Alt+Del
        </Button></>
      }
    />
  );
}
