// The files of a signed bare-metal image. Each node verifies the signature and the checksums itself.
import type { Kindling } from '../../api/client';
import { releaseOf, type Upload } from './rollout';

const ARTIFACTS = ['kernel', 'initrd', 'system.tar.gz'];
export const IMAGE_FILES = [...ARTIFACTS, 'manifest.json', 'manifest.sig', 'manifest.pub'];
const MAX_MANIFEST_BYTES = 64 * 1024;

export interface OsImage {
  id: string;
  signed: Kindling['SignedImage'];
  uploads: Upload[];
}

export async function readImage(files: File[], replace_key: boolean): Promise<OsImage> {
  function named(name: string) {
    const file = files.find((one) => one.name === name);
    if (!file)
      throw new Error(`\`${name}\` is missing; choose all files of an image that \`hearth metal os sign\` has signed`);
    return file;
  }
  function text(name: string) {
    if (named(name).size > MAX_MANIFEST_BYTES) throw new Error(`\`${name}\` is too large; sign the image again`);
    return named(name).text();
  }
  const signed = {
    manifest: await text('manifest.json'),
    signature: await text('manifest.sig'),
    key: await text('manifest.pub'),
    replace_key,
  };
  const uploads = [];
  for (const file of ARTIFACTS.map(named)) {
    const release = await releaseOf(file);
    if (!signed.manifest.includes(`"${release}`))
      throw new Error(`\`${file.name}\` does not match \`manifest.json\`; copy or sign the image again`);
    uploads.push({ file, release });
  }
  return { id: uploads.at(-1)?.release ?? '', signed, uploads };
}
