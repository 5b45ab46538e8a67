// Names and record data as people type them. The rules are those of `hearth dns record`.
import type { Dns } from '../../api/client';

export type Zone = Dns['Zone'];

const MAX_STRING_BYTES = 255;
const HAS_TARGET = ['CNAME', 'DNAME', 'ALIAS', 'NS', 'PTR', 'MX', 'SRV'];

export const apexOf = (zone: Zone) => zone.name.replace(/\.$/, '');

/** What selects the zone in paths and commands. */
export const idOf = (zone: Zone) => (zone.id ?? zone.name).replace(/\.(?=@|$)/, '');

/** The name, and the view that tells it from the zone's other versions. */
export const titleOf = (zone: Zone) => apexOf(zone) + (zone.primary?.view ? ` (${zone.primary.view})` : '');

export const zoneParams = (zone: Zone) => ({ path: { zone: idOf(zone) } });

/** Where permissions on the zone are checked. */
export const scopeOf = (zone: Zone) => (zone.project ? `project/${zone.project}` : 'root');

export const typeOf = (zone: Zone) => (zone.primary ? 'primary' : zone.kind === 'secondary' ? 'secondary' : 'built-in');

export function qualify(name: string, zone: Zone): string {
  if (name === '@') return zone.name;
  if (name.endsWith('.')) return name;
  return `.${name.toLowerCase()}.`.endsWith(`.${zone.name}`) ? `${name}.` : `${name}.${zone.name}`;
}

export function relative(name: string, zone: Zone): string {
  if (name === zone.name) return '@';
  const short = name.slice(0, -zone.name.length - 1);
  return qualify(short, zone) === name ? short : name;
}

function quote(text: string): string {
  const bytes = [...new TextEncoder().encode(text)];
  const escape = (byte: number) =>
    /[ !#-[\]-~]/.test(String.fromCharCode(byte)) ? String.fromCharCode(byte) : `\\${String(byte).padStart(3, '0')}`;
  return `"${bytes.map((byte, at) => (at > 0 && at % MAX_STRING_BYTES === 0 ? '" "' : '') + escape(byte)).join('')}"`;
}

/** Record data in presentation format: text is quoted, and a target without any dot is a name in the zone. */
export function presentation(type: string, data: string, zone: Zone): string {
  if (data.startsWith('\\#')) return data;
  if (type === 'TXT' || type === 'SPF') return data.startsWith('"') ? data : quote(data);
  return HAS_TARGET.includes(type)
    ? data.replace(/\S+$/, (target) => (/\.|^\d+$/.test(target) ? target : qualify(target, zone)))
    : data;
}
