/**
 * A `document` for xterm.js, whose `<style>` elements and `style` attributes the content security policy forbids.
 * The same rules are applied through the CSS object model, which it allows.
 */
export function createStyleSafeDocument() {
  const sheets: CSSStyleSheet[] = [];
  const create = (tag: string) => Document.prototype.createElement.call(document, tag);

  function createElement(tag: string): HTMLElement {
    if (tag === 'style') {
      const sheet = new CSSStyleSheet();
      sheets.push(sheet);
      document.adoptedStyleSheets = [...document.adoptedStyleSheets, sheet];
      return Object.defineProperty(create('template'), 'textContent', {
        set: (css: string) => sheet.replaceSync(css),
      });
    }
    return Object.assign(create(tag), { setAttribute });
  }

  return {
    document: new Proxy(document, {
      get(target, key) {
        const value: unknown = key === 'createElement' ? createElement : Reflect.get(target, key);
        return typeof value === 'function' ? value.bind(target) : value;
      },
    }),
    /** Runs `open` with the real document patched too, because xterm.js's scroll bar ignores `documentOverride`. */
    during(open: () => void) {
      Object.assign(document, { createElement });
      try {
        open();
      } finally {
        Reflect.deleteProperty(document, 'createElement');
      }
    },
    dispose() {
      document.adoptedStyleSheets = document.adoptedStyleSheets.filter((sheet) => !sheets.includes(sheet));
    },
  };
}

function setAttribute(this: HTMLElement, name: string, value: string) {
  if (name === 'style') this.style.cssText = value;
  else Element.prototype.setAttribute.call(this, name, value);
}
