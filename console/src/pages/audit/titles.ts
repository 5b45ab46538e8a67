// What a record's operation or action is called in words.
import { useQuery } from '@tanstack/react-query';
import { request, type Aegis } from '../../api/client';
import { capitalize } from '../../lib/format';

/** Actions whose names are not `[SERVICE.]NOUN.VERB`, or would not read well that way. */
const EVENTS: Record<string, string> = {
  'audit.forget': 'Expire audit records',
  'cluster.bootstrap': 'Create first administrator',
  'cluster.first-start': 'First start of the cluster',
  'cluster.recover-admin': 'Recover administrator',
  'cluster.restored': 'Restore cluster',
  'session.end': 'Sign out',
  'session.end-revoked': 'End revoked session',
  'session.open': 'Sign in',
  'session.refresh-reuse': 'Reuse of a refresh token',
  'user.attribute': 'Set user attributes',
  'user.register': 'Self-registration',
  'user.reset-link': 'Create password reset link',
  'user.sign-in-failed': 'Failed sign-in',
};

const NOUNS: Record<string, string> = {
  authority: 'CA',
  binding: 'role binding',
  boundary: 'permission boundary',
  client: 'OAuth client',
  deny: 'deny policy',
  provider: 'identity provider',
  serviceaccount: 'service account',
  signingkey: 'signing key',
  vm: 'VM',
};

/** Where two services have an operation of one name, the API's document prefixes the later one's. */
const SERVICES: Record<string, string> = { iam: 'aegis', vmc: 'plasmavmc', dns: 'flashdns', db: 'flaredb_gateway' };

function actionTitle(action: string) {
  const [verb = '', noun = ''] = action.split('.').reverse();
  return capitalize(verb.includes('-') ? verb.replaceAll('-', ' ') : `${verb} ${NOUNS[noun] ?? noun}`);
}

async function operationSummaries() {
  type Paths = Record<string, Record<string, { operationId?: string; summary?: string }>>;
  const { paths } = (await (await request('/openapi.json')).json()) as { paths: Paths };
  return new Map(
    Object.values(paths).flatMap((methods) => Object.values(methods).map((one) => [one.operationId, one.summary])),
  );
}

export function useTitles() {
  const { data } = useQuery({
    queryKey: ['operation-summaries'],
    queryFn: operationSummaries,
    staleTime: 'static',
    refetchInterval: false,
  });
  return ({ action, operation }: Aegis['AuditView']) => {
    const service = SERVICES[action.split('.')[0] ?? ''];
    const summary = operation ? (data?.get(`${service}_${operation}`) ?? data?.get(operation)) : undefined;
    return EVENTS[action] ?? summary ?? actionTitle(action);
  };
}
