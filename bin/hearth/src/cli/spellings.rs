//! Former spellings of commands, which keep working but are hidden.
//!
//! The argument types declare each command under the name with which it was first released. To rename or move a
//! command, add a row to [`RENAMED`]: [`apply`] then shows it at its new place and hides the old one, and
//! [`declared_path`] leads the new spelling back to the declaration. Both spellings therefore run the same code.

use clap::Command;

use super::paths::{edit, find};

/// Former and current spellings. The rows apply in order, and a noun takes its verbs along.
pub(super) const RENAMED: &[(&str, &str)] = &[
    ("op", "operation"),
    ("whoami", "iam whoami"),
    // VMs and their disks.
    ("events", "vm watch"),
    ("inventory", "vm inventory"),
    ("group", "vm placement-group"),
    ("vm secure", "vm set-security-groups"),
    ("vm backup", "vm download-disk"),
    ("vm restore", "backup restore"),
    ("backup files", "backup list-files"),
    ("backup target gc", "backup target prune"),
    // Networks.
    ("bridge", "network bridge"),
    ("overlay", "network overlay"),
    ("ip-pool", "network ip-pool"),
    ("port-forward", "floating-ip port-forward"),
    // Projects.
    ("project undelete", "project restore"),
    ("trash", "project trash"),
    ("quota set", "quota update"),
    ("quota default set", "quota default update"),
    ("quota default", "cluster default-quota"),
    ("quota", "project quota"),
    // The cluster.
    ("reset", "cluster reset"),
    ("logs", "cluster logs"),
    ("metrics", "cluster metrics"),
    ("support-bundle", "cluster support-bundle create"),
    ("notification target", "cluster notification-target"),
    ("notification silence", "cluster silence"),
    ("orphan", "cluster orphan"),
    ("audit checkpoint", "audit show-checkpoint"),
    ("audit key", "audit show-key"),
    ("audit", "cluster audit"),
    ("cluster backup schedule", "cluster backup-schedule"),
    ("cluster restore-status", "cluster show-restore"),
    ("cluster releases", "cluster release list"),
    ("cluster rollout follow", "cluster rollout watch"),
    ("chainfire backup-status", "chainfire verify-backup"),
    ("chainfire hash", "chainfire compare-hashes"),
    // Nodes.
    ("config", "node config"),
    ("device", "node device"),
    ("node pools", "node pool list"),
    ("node machines", "node machine list"),
    ("metal log", "metal logs"),
    ("metal boot", "metal set-boot-device"),
    ("metal dhcp", "metal configure-dhcp"),
    ("metal bmc add", "metal bmc create"),
    // DNS.
    ("dns history", "dns zone history"),
    ("dns undo", "dns zone undo"),
    ("dns record add", "dns record create"),
    ("dns key", "dns tsig-key"),
    ("dns sign", "dns dnssec enable"),
    ("dns unsign", "dns dnssec disable"),
    ("dns keys", "dns dnssec list-keys"),
    ("dns export-keys", "dns dnssec export-keys"),
    ("dns roll", "dns dnssec rotate-key"),
    ("dns ds", "dns dnssec show-ds"),
    ("dns denial", "dns dnssec set-denial"),
    ("dns algorithm", "dns dnssec set-algorithm"),
    // Databases.
    ("db set", "db update"),
    ("db backup-status", "db verify-backup"),
    ("db credentials", "db credential create"),
    ("db leave-alone", "db region pause"),
    ("db get", "db key get"),
    ("db put", "db key put"),
    ("db scan", "db key scan"),
    ("db delete-key", "db key delete"),
    // Identity.
    ("iam user attributes", "iam user set-attributes"),
    ("iam ssh-key add", "iam ssh-key create"),
    ("iam issuer add", "iam issuer create"),
    ("iam session end", "iam session revoke"),
    ("iam role set", "iam role update"),
    ("iam boundary clear", "iam boundary delete"),
    ("iam client secret", "iam client rotate-secret"),
    ("iam client keys", "iam client set-keys"),
    ("iam serviceaccount secret", "iam serviceaccount create-secret"),
    ("iam serviceaccount keys", "iam serviceaccount set-keys"),
    ("iam serviceaccount", "iam service-account"),
    ("iam key", "iam api-key"),
    ("iam settings", "iam sign-in"),
    ("iam narrow", "iam token create"),
    ("iam explain", "iam access explain"),
    ("iam simulate", "iam access simulate"),
    ("iam who-can", "iam access list-subjects"),
    ("iam what-can", "iam access list-permissions"),
    ("iam on-which", "iam access list-scopes"),
];

/// The nouns that exist only to hold renamed commands, with their descriptions.
const NEW_NOUNS: &[(&str, &str)] = &[
    ("cluster release", "Inspect the builds that the machines run"),
    ("cluster support-bundle", "Collect diagnostics for a bug report"),
    ("db credential", "Issue client certificates"),
    ("db key", "Read and write keys"),
    ("db region", "Control the scheduling of regions"),
    ("dns dnssec", "Sign zones and manage their keys"),
    ("iam access", "Find out who may do what, and why"),
    ("iam token", "Create access tokens"),
    ("node machine", "Inspect the cluster's machines"),
    ("node pool", "Inspect storage pools"),
];

/// Declared commands that are hidden, each with the command to use instead.
pub(super) const SUPERSEDED: &[(&str, &str)] = &[
    ("dns zones", "dns zone list"),
    ("dns import", "dns zone import"),
    ("dns export", "dns zone export"),
    ("iam project", "project"),
    ("iam audit", "cluster audit list"),
    ("node label", "node update"),
    ("notification", "cluster notification-target"),
];

/// Display order of a verb that was moved to another noun: after the noun's own verbs.
const MOVED_VERB_ORDER: usize = 500;

/// Splits `vm snapshot list` into `vm snapshot` and `list`.
fn split_last(path: &str) -> (&str, &str) {
    path.rsplit_once(' ').unwrap_or(("", path))
}

/// Adds the current spellings to the declared tree, and hides the former ones.
pub(super) fn apply(mut root: Command) -> Command {
    for (path, about) in NEW_NOUNS {
        let (parent, name) = split_last(path);
        let noun = Command::new(name).about(about).subcommand_required(true);
        root = edit(root, parent, |parent| parent.subcommand(noun));
    }
    for (position, (former, current)) in RENAMED.iter().enumerate() {
        let Some(declared) = find(&root, former) else {
            continue;
        };
        let (parent, name) = split_last(current);
        // The aliases stay with the former spelling.
        let mut renamed = declared.clone().name(name).alias(None);
        if parent != split_last(former).0 {
            renamed = renamed.display_order(MOVED_VERB_ORDER + position);
        }
        root = edit(root, parent, |parent| parent.subcommand(renamed));
        root = edit(root, former, |command| command.hide(true));
    }
    for (former, _) in SUPERSEDED {
        root = edit(root, former, |command| command.hide(true));
    }
    root
}

/// Returns the path under which the command at `path` is declared.
pub(super) fn declared_path<'a>(path: &[&'a str]) -> Vec<&'a str> {
    let mut path = path.to_vec();
    for (former, current) in RENAMED.iter().rev() {
        let current: Vec<&str> = current.split(' ').collect();
        if path.starts_with(&current) {
            path.splice(..current.len(), former.split(' '));
        }
    }
    path
}
