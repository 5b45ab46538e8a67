// Writes the TypeScript types of the REST APIs to src/api/generated, from the OpenAPI documents.
import { mkdir, readdir, readFile, writeFile } from 'node:fs/promises';
import openapiTS, { astToString } from 'openapi-typescript';

const documents = new URL('../../openapi/', import.meta.url);
const output = new URL('../src/api/generated/', import.meta.url);

await mkdir(output, { recursive: true });
for (const file of await readdir(documents)) {
  const document = JSON.parse(await readFile(new URL(file, documents), 'utf8'));
  const types = await openapiTS(document, { defaultNonNullable: false, silent: true });
  await writeFile(new URL(file.replace(/\.json$/, '.d.ts'), output), astToString(types));
}
