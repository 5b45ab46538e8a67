// noVNC ships no types. This is the part of its API (docs/API.md) that the console uses.
declare module '@novnc/novnc' {
  export default class RFB extends EventTarget {
    constructor(target: HTMLElement, url: string);
    scaleViewport: boolean;
    background: string;
    focus(): void;
    disconnect(): void;
    sendCtrlAltDel(): void; sendKey(keysym: number, code: string | null, down?: boolean): void;
  }
}
