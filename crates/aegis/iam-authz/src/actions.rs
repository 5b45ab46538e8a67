//! The table of every permission, and the built-in roles.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// A built-in role. Each role includes the permissions of the ones before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// Can list and read resources.
    Viewer,
    /// Viewer, plus VM lifecycle, consoles, DNS records and database contents.
    Operator,
    /// Has every permission on the scope where it is bound, and on its descendants.
    Admin,
}

/// The string is not the name of a built-in role.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("unknown role `{0}`; the built-in roles are viewer, operator and admin")]
pub struct RoleError(String);

impl Role {
    /// Every role, weakest first.
    pub const ALL: [Self; 3] = [Self::Viewer, Self::Operator, Self::Admin];

    /// Returns the role's user-facing name.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Viewer => "viewer",
            Self::Operator => "operator",
            Self::Admin => "admin",
        }
    }

    /// Returns a one-line description for role listings.
    #[must_use]
    pub const fn description(self) -> &'static str {
        match self {
            Self::Viewer => "list and read resources",
            Self::Operator => "viewer, plus VM lifecycle, consoles, DNS records and database contents",
            Self::Admin => "all permissions on the scope and its descendants",
        }
    }

    /// Returns the permissions that the role grants.
    pub fn actions(self) -> impl Iterator<Item = &'static Action> {
        ACTIONS.iter().filter(move |action| action.least_role <= self)
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl FromStr for Role {
    type Err = RoleError;

    fn from_str(text: &str) -> Result<Self, RoleError> {
        Self::ALL
            .into_iter()
            .find(|role| role.as_str() == text)
            .ok_or_else(|| RoleError(text.to_owned()))
    }
}

/// One permission.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Action {
    /// The name, in the form `service.kind.verb`.
    pub name: &'static str,
    /// The weakest built-in role that has this permission.
    pub least_role: Role,
    /// Whether the action changes state. Authorizing such an action requires a fresher snapshot.
    pub mutates: bool,
    /// Whether every authenticated principal has this permission, even without a binding.
    pub everyone: bool,
}

const fn read(name: &'static str) -> Action {
    Action {
        name,
        least_role: Role::Viewer,
        mutates: false,
        everyone: false,
    }
}

const fn open(name: &'static str) -> Action {
    Action {
        name,
        least_role: Role::Viewer,
        mutates: false,
        everyone: true,
    }
}

const fn run(name: &'static str) -> Action {
    Action {
        name,
        least_role: Role::Operator,
        mutates: true,
        everyone: false,
    }
}

const fn rule(name: &'static str) -> Action {
    Action {
        name,
        least_role: Role::Admin,
        mutates: true,
        everyone: false,
    }
}

/// Every built-in permission, sorted by name. Public images, nodes, users and groups belong to the root
/// scope. VMs, records, other images and service accounts belong to a project.
///
/// When adding a permission, also update the access matrix snapshot of `tests/roles.rs`.
pub const ACTIONS: &[Action] = &[
    rule("cluster.backup.create"),
    rule("cluster.backup.delete"),
    read("cluster.backup.list"),
    rule("cluster.backup.set"),
    read("cluster.health.get"),
    Action {
        name: "cluster.log.read",
        least_role: Role::Admin,
        mutates: false,
        everyone: false,
    },
    read("cluster.notification.list"),
    rule("cluster.notification.set"),
    rule("db.certificate.create"),
    rule("db.database.create"),
    rule("db.database.delete"),
    read("db.database.get"),
    rule("db.database.update"),
    Action {
        name: "db.key.read",
        least_role: Role::Operator,
        mutates: false,
        everyone: false,
    },
    run("db.key.write"),
    rule("dns.key.create"),
    rule("dns.key.delete"),
    read("dns.key.list"),
    run("dns.record.create"),
    run("dns.record.delete"),
    read("dns.record.list"),
    rule("dns.zone.approve"),
    rule("dns.zone.create"),
    rule("dns.zone.delete"),
    read("dns.zone.get"),
    read("dns.zone.list"),
    rule("dns.zone.sign"),
    rule("dns.zone.update"),
    rule("iam.application.delete"),
    read("iam.application.list"),
    rule("iam.application.set"),
    Action {
        name: "iam.audit.read",
        least_role: Role::Admin,
        mutates: false,
        everyone: false,
    },
    read("iam.authority.get"),
    rule("iam.authority.rotate"),
    rule("iam.binding.create"),
    rule("iam.binding.delete"),
    read("iam.binding.get"),
    read("iam.binding.list"),
    rule("iam.boundary.set"),
    rule("iam.client.create"),
    rule("iam.client.delete"),
    read("iam.client.get"),
    read("iam.client.list"),
    rule("iam.client.update"),
    rule("iam.deny.create"),
    rule("iam.deny.delete"),
    read("iam.deny.list"),
    rule("iam.folder.create"),
    rule("iam.folder.delete"),
    read("iam.folder.list"),
    rule("iam.folder.update"),
    rule("iam.group.create"),
    rule("iam.group.delete"),
    read("iam.group.get"),
    read("iam.group.list"),
    rule("iam.group.update"),
    rule("iam.organisation.create"),
    rule("iam.organisation.delete"),
    read("iam.organisation.get"),
    read("iam.organisation.list"),
    rule("iam.organisation.update"),
    rule("iam.project.create"),
    rule("iam.project.delete"),
    read("iam.project.get"),
    read("iam.project.list"),
    rule("iam.project.update"),
    rule("iam.provider.delete"),
    read("iam.provider.list"),
    rule("iam.provider.set"),
    rule("iam.role.create"),
    rule("iam.role.delete"),
    open("iam.role.list"),
    rule("iam.role.update"),
    rule("iam.serviceaccount.create"),
    rule("iam.serviceaccount.delete"),
    read("iam.serviceaccount.get"),
    read("iam.serviceaccount.list"),
    rule("iam.serviceaccount.update"),
    rule("iam.signingkey.rotate"),
    rule("iam.user.create"),
    rule("iam.user.delete"),
    read("iam.user.get"),
    read("iam.user.list"),
    rule("iam.user.update"),
    run("vmc.backup.delete"),
    read("vmc.backup.list"),
    run("vmc.backup.restore"),
    run("vmc.backup.verify"),
    run("vmc.backupschedule.delete"),
    read("vmc.backupschedule.list"),
    run("vmc.backupschedule.set"),
    rule("vmc.backuptarget.delete"),
    read("vmc.backuptarget.list"),
    rule("vmc.backuptarget.set"),
    rule("vmc.bridge.delete"),
    read("vmc.bridge.list"),
    rule("vmc.bridge.set"),
    run("vmc.floatingip.create"),
    run("vmc.floatingip.delete"),
    read("vmc.floatingip.list"),
    run("vmc.floatingip.update"),
    run("vmc.group.create"),
    run("vmc.group.delete"),
    read("vmc.group.list"),
    rule("vmc.image.delete"),
    rule("vmc.image.import"),
    open("vmc.image.list"),
    rule("vmc.image.publish"),
    rule("vmc.ippool.delete"),
    read("vmc.ippool.list"),
    rule("vmc.ippool.set"),
    run("vmc.loadbalancer.create"),
    run("vmc.loadbalancer.delete"),
    read("vmc.loadbalancer.list"),
    run("vmc.loadbalancer.update"),
    run("vmc.network.create"),
    run("vmc.network.delete"),
    read("vmc.network.list"),
    read("vmc.network.trace"),
    run("vmc.network.update"),
    read("vmc.node.list"),
    rule("vmc.node.update"),
    read("vmc.overlay.get"),
    rule("vmc.overlay.set"),
    run("vmc.portforward.create"),
    run("vmc.portforward.delete"),
    read("vmc.portforward.list"),
    run("vmc.projectimage.delete"),
    run("vmc.projectimage.import"),
    read("vmc.projectimage.list"),
    read("vmc.quota.get"),
    rule("vmc.quota.set"),
    run("vmc.securitygroup.create"),
    run("vmc.securitygroup.delete"),
    read("vmc.securitygroup.list"),
    run("vmc.securitygroup.update"),
    run("vmc.snapshot.create"),
    run("vmc.snapshot.delete"),
    read("vmc.snapshot.list"),
    run("vmc.snapshot.rollback"),
    run("vmc.vm.backup"),
    run("vmc.vm.console"),
    run("vmc.vm.create"),
    run("vmc.vm.delete"),
    run("vmc.vm.exec"),
    read("vmc.vm.get"),
    read("vmc.vm.list"),
    run("vmc.vm.start"),
    run("vmc.vm.stop"),
    run("vmc.vm.update"),
    run("vmc.volume.attach"),
    run("vmc.volume.create"),
    run("vmc.volume.delete"),
    run("vmc.volume.detach"),
    run("vmc.volume.download"),
    read("vmc.volume.get"),
    read("vmc.volume.list"),
    run("vmc.volume.resize"),
    run("vmc.volume.upload"),
];

/// Looks up a built-in permission by name.
#[must_use]
pub fn action(name: &str) -> Option<&'static Action> {
    ACTIONS
        .binary_search_by(|action| action.name.cmp(name))
        .ok()
        .and_then(|at| ACTIONS.get(at))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_is_sorted_and_every_entry_is_found() {
        assert!(
            ACTIONS.is_sorted_by(|a, b| a.name < b.name),
            "binary search needs the order"
        );
        for entry in ACTIONS {
            assert_eq!(action(entry.name), Some(entry));
            assert_eq!(
                entry.name.split('.').count(),
                3,
                "{} is not service.kind.verb",
                entry.name
            );
        }
        assert_eq!(action("vmc.vm.levitate"), None);
    }

    #[test]
    fn roles_contain_each_other() {
        for pair in Role::ALL.windows(2) {
            let weak = pair[0];
            let strong = pair[1];
            assert!(weak.actions().all(|a| strong.actions().any(|b| a.name == b.name)));
            assert!(weak.actions().count() < strong.actions().count());
        }
        assert_eq!(Role::Admin.actions().count(), ACTIONS.len());
        assert!(
            "owner"
                .parse::<Role>()
                .unwrap_err()
                .to_string()
                .contains("viewer, operator and admin")
        );
    }
}
