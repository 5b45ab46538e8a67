import { FitAddon } from '@xterm/addon-fit';
import { Terminal } from '@xterm/xterm';
import '@xterm/xterm/css/xterm.css';
import { createStyleSafeDocument } from './styleSafeDocument';
import { Viewer, type Connect } from './Viewer';
import type { Vm } from './vm';

/** A long paste is split, because the server limits the size of a message. */
const MAX_MESSAGE_BYTES = 4096;

const connect: Connect = (element, url, setStatus) => {
  const styles = createStyleSafeDocument();
  const terminal = new Terminal({
    documentOverride: styles.document,
    fontFamily: getComputedStyle(element).getPropertyValue('--mono'),
    fontSize: 13,
    scrollback: 10_000,
    minimumContrastRatio: 4.5,
    theme: { background: '#0d0c0b', foreground: '#efece8', cursor: '#f79a62' },
  });
  const fit = new FitAddon();
  terminal.loadAddon(fit);
  styles.during(() => terminal.open(element));
  const size = new ResizeObserver(() => fit.fit());
  size.observe(element);

  const socket = new WebSocket(url);
  socket.binaryType = 'arraybuffer';
  socket.onopen = () => {
    setStatus('connected');
    terminal.focus();
  };
  socket.onclose = () => setStatus('disconnected');
  // The first message replays recent output. Answering the terminal queries in it would type into the guest.
  let isReplaying = false;
  let isFirst = true;
  socket.onmessage = ({ data }: MessageEvent<ArrayBuffer>) => {
    isReplaying ||= isFirst;
    isFirst = false;
    terminal.write(new Uint8Array(data), () => (isReplaying = false));
  };
  terminal.onData((text) => {
    if (isReplaying || socket.readyState !== WebSocket.OPEN) return;
    const bytes = new TextEncoder().encode(text);
    for (let start = 0; start < bytes.length; start += MAX_MESSAGE_BYTES)
      socket.send(bytes.subarray(start, start + MAX_MESSAGE_BYTES));
  });
  return () => {
    socket.onmessage = null;
    socket.close();
    size.disconnect();
    terminal.dispose();
    styles.dispose();
  };
};

export default function SerialConsole({ vm }: { vm: Vm }) {
  return (
    <Viewer
      vm={vm}
      endpoint="console"
      connect={connect}
      hint="Press Enter for a prompt. Ctrl+] releases the keyboard."
    />
  );
}
