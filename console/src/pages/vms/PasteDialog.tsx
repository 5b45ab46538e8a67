import type RFB from '@novnc/novnc';

const SHIFT = 0xffe1;
const KEYSYMS: Record<string, number> = { '\n': 0xff0d, '\t': 0xff09 };
const SHIFTED = /[A-Z~!@#$%^&*()_+{}|:"<>?]/;
/** An emulated keyboard drops keys that come faster than the guest reads them. */
const KEY_INTERVAL_MS = 40;

/** Types text as key presses, which also works in installers and at login prompts. */
export function PasteDialog({ screen, onClose }: { screen: RFB } & Closable) {
  const [text, setText] = useState('');
  const transfer = useTransfer();
  async function type(signal: AbortSignal) {
    const other = /[^ -~\n\t]/u.exec(text);
    if (other) throw new Error(`a US keyboard has no key for \`${other[0]}\``);
    for (const char of text) {
      signal.throwIfAborted();
      if (SHIFTED.test(char)) screen.sendKey(SHIFT, null, true);
      screen.sendKey(KEYSYMS[char] ?? char.charCodeAt(0), null);
      if (SHIFTED.test(char)) screen.sendKey(SHIFT, null, false);
      await new Promise((resolve) => setTimeout(resolve, KEY_INTERVAL_MS));
    }
  }
  return (
    <FormDialog title="Paste text" submitLabel="Type it" onClose={onClose} onSubmit={() => transfer.run('Typing…', type)}>
      <TextArea label="Text" required hint="It is typed key by key. The guest must use the US keyboard layout." value={text} onChange={setText} />
      {transfer.progress}
    </FormDialog>
  );
}
