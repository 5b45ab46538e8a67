import { readFileSync } from 'node:fs';
import { defineConfig } from 'vite';

const LICENSES = 'licenses.txt';

/** noVNC's own notice only refers to these texts. */
const noVncLicenses = {
  name: 'novnc-licenses',
  generateBundle: {
    order: 'post',
    handler(_options, bundle) {
      const read = (file) => readFileSync(new URL(`node_modules/@novnc/novnc/${file}`, import.meta.url), 'utf8');
      const files = ['AUTHORS', 'docs/LICENSE.MPL-2.0', 'docs/LICENSE.BSD-2-Clause', 'vendor/pako/LICENSE'];
      const texts = files.map((file) => `## noVNC: ${file}\n\n${read(file)}`);
      const des = `## noVNC: core/crypto/des.js\n\n${read('core/crypto/des.js').split('*/')[0]}*/\n`;
      const source = 'noVNC is included unmodified. Its source is at https://github.com/novnc/noVNC.\n';
      bundle[LICENSES].source += ['', source, ...texts, des].join('\n');
    },
  },
};

export default defineConfig({
  base: '/console/',
  plugins: [noVncLicenses],
  build: {
    target: ['chrome123', 'firefox120', 'safari17.5'],
    // The content security policy allows neither inline scripts nor `data:` fonts.
    assetsInlineLimit: 0,
    modulePreload: { polyfill: false },
    reportCompressedSize: false,
    license: { fileName: LICENSES },
    rolldownOptions: {
      onLog(level, log, handle) {
        if (log.code !== 'MODULE_LEVEL_DIRECTIVE') handle(level, log);
      },
    },
  },
});
