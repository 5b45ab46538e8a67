// The cases of compare.mjs, by group. coverage.mjs requires one for each form.
import * as compute from './compute.mjs';
import * as dns from './dns.mjs';
import * as identity from './identity.mjs';
import * as metal from './metal.mjs';
import * as network from './network.mjs';
import * as system from './system.mjs';

const GROUPS = Object.entries({ compute, dns, identity, metal, network, system });

export const CASES = {
  ...Object.fromEntries(GROUPS.map(([name, { cases }]) => [name, cases])),
  essential: network.essential,
};
/** Each makes what a group's cases need, and may return a function that stops its servers. */
export const FIXTURES = Object.fromEntries(GROUPS.map(([name, { prepare }]) => [name, prepare]));

/** Forms without a case, by reason. pages/commands.mjs has the CLI parse the command of each form that any test submits. */
export const NOT_COMPARED = {
  'it makes no resource': [
    'backups/DownloadBackup',
    'cluster/ChooseVm',
    'identity/CheckAccess',
    'identity/exportUsers',
    'networks/Trace',
    'sign-in/sendTestEmail',
    'vms/DownloadFile',
    'vms/RunCommand',
    'vms/UploadFile',
  ],
  'it shows no command': ['vms/PasteDialog', 'vms/SetPassword', 'vms/sendSignal'],
  'its only result is a random secret': ['cluster/rotateSigningKey', 'identity/ResetPassword'],
  'it restarts or installs machines; machines.mjs checks the button’s result': [
    'cluster/RollBack',
    'cluster/UpdateOs',
    'cluster/Upgrade',
    'metal/Approve',
  ],
  'it needs a cluster that was restored from a backup': ['storage/adoptOrphan'],
};
