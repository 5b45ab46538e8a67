// What the console's source calls and shows, read with TypeScript's parser.
import { readdirSync, readFileSync } from 'node:fs';
import { fileURLToPath } from 'node:url';
import { basename, dirname, join } from 'node:path';
import ts from 'typescript';

const ROOT = fileURLToPath(new URL('../src', import.meta.url));
const CLIENTS = {
  aegis: 'aegis',
  db: 'flaredb',
  dns: 'flashdns',
  kindling: 'kindling',
  monitor: 'monitor',
  vmc: 'plasmavmc',
};

function descendants(node, all = []) {
  all.push(node);
  ts.forEachChild(node, (child) => void descendants(child, all));
  return all;
}

/** Top-level statements, each known as `DIRECTORY/NAME`. */
const statements = readdirSync(ROOT, { recursive: true })
  .filter((file) => /(?<!\.d)\.tsx?$/.test(file))
  .flatMap((file) =>
    ts
      .createSourceFile(file, readFileSync(join(ROOT, file), 'utf8'), ts.ScriptTarget.Latest, true)
      .statements.filter((node) => !ts.isImportDeclaration(node) && !ts.isExportDeclaration(node))
      .map((node) => {
        const name = (node.name ?? node.declarationList?.declarations[0].name)?.text;
        const isExported = node.modifiers?.some(({ kind }) => kind === ts.SyntaxKind.ExportKeyword);
        return { file, name, isExported, id: `${basename(dirname(file))}/${name}`, nodes: descendants(node) };
      }),
  );

/** What the application and its routes refer to by name, directly or not. Code that nothing leads to covers nothing. */
const reachable = new Set(statements.filter(({ file }) => file === 'main.tsx' || file.endsWith('/area.ts')));
for (const { file, nodes } of reachable) {
  const names = new Set(nodes.filter(ts.isIdentifier).map(({ text }) => text));
  for (const other of statements)
    if (names.has(other.name) && (other.isExported || other.file === file)) reachable.add(other);
}

const collect = (read) => [...reachable].flatMap(({ id, nodes }) => nodes.flatMap((node) => read(node, id) || []));

/** Calls of the typed clients, as `SERVICE METHOD PATH`. */
export const calls = collect((node, id) => {
  if (!ts.isCallExpression(node) || !ts.isPropertyAccessExpression(node.expression)) return false;
  const [client, method] = [node.expression.expression.text, node.expression.name.text];
  return (
    Object.hasOwn(CLIENTS, client) &&
    /^[A-Z]+$/.test(method) && {
      id,
      method,
      operation: `${CLIENTS[client]} ${method} ${node.arguments[0].text}`,
      options: node.arguments[1]?.getText() ?? '',
    }
  );
});

/** Paths that are built from templates, for downloads, uploads and streams, with `*` for each variable. */
export const urls = collect((node, id) => {
  if (!ts.isTemplateExpression(node) || !node.head.text.startsWith('/v1/')) return false;
  const parts = [node.head, ...node.templateSpans.map(({ literal }) => literal)].map(({ text }) => text);
  return { id, path: parts.join('*').split('?')[0] };
});

/** The declarations that show a form with fields. A confirmation has none. */
export const formIds = new Set(
  collect((node, id) => {
    const hasFields = ts.isJsxOpeningElement(node) && ['FormDialog', 'ConfirmDialog'].includes(node.tagName.text);
    const name = ts.isCallExpression(node) ? node.expression.text : node.tagName?.text;
    return (
      !/^(kit|shared)\//.test(id) &&
      (hasFields || ['openSettings', 'SettingsDialog', 'Equivalent'].includes(name)) &&
      id
    );
  }),
);

/** The keys of the object literals in these declarations. */
export const keysIn = (ids) =>
  collect((node, id) => ids.includes(id) && ts.isObjectLiteralExpression(node.parent) && node.name?.text);

/** The pages of the documentation that routes and links name. */
export const docsPages = collect((node) => {
  if (ts.isPropertyAssignment(node) && node.name.text === 'guide') return node.initializer.text;
  return ts.isJsxAttribute(node) && node.parent.parent.tagName.text === 'DocsLink' && node.initializer.text;
});
