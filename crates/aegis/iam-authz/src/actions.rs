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
        ACTIONS.iter().filter(move |action| action.min_role <= self)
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
    pub min_role: Role,
    /// Whether the action changes state. Authorizing such an action requires a fresher snapshot.
    pub mutates: bool,
    /// Whether every authenticated principal has this permission, even without a binding.
    pub granted_to_everyone: bool,
}

const fn viewer_read(name: &'static str) -> Action {
    Action {
        name,
        min_role: Role::Viewer,
        mutates: false,
        granted_to_everyone: false,
    }
}

const fn everyone_read(name: &'static str) -> Action {
    Action {
        name,
        min_role: Role::Viewer,
        mutates: false,
        granted_to_everyone: true,
    }
}

const fn operator_write(name: &'static str) -> Action {
    Action {
        name,
        min_role: Role::Operator,
        mutates: true,
        granted_to_everyone: false,
    }
}

const fn admin_write(name: &'static str) -> Action {
    Action {
        name,
        min_role: Role::Admin,
        mutates: true,
        granted_to_everyone: false,
    }
}

/// Every built-in permission, sorted by name. Public images, nodes, users and groups belong to the root
/// scope. VMs, records, other images and service accounts belong to a project.
///
/// When adding a permission, also update the access matrix snapshot of `tests/roles.rs`.
pub const ACTIONS: &[Action] = &[
    admin_write("cluster.backup.create"),
    admin_write("cluster.backup.delete"),
    viewer_read("cluster.backup.list"),
    admin_write("cluster.backup.set"),
    viewer_read("cluster.health.get"),
    Action {
        name: "cluster.log.read",
        min_role: Role::Admin,
        mutates: false,
        granted_to_everyone: false,
    },
    viewer_read("cluster.notification.list"),
    admin_write("cluster.notification.set"),
    admin_write("db.certificate.create"),
    admin_write("db.database.create"),
    admin_write("db.database.delete"),
    viewer_read("db.database.get"),
    admin_write("db.database.update"),
    Action {
        name: "db.key.read",
        min_role: Role::Operator,
        mutates: false,
        granted_to_everyone: false,
    },
    operator_write("db.key.write"),
    admin_write("dns.key.create"),
    admin_write("dns.key.delete"),
    viewer_read("dns.key.list"),
    operator_write("dns.record.create"),
    operator_write("dns.record.delete"),
    viewer_read("dns.record.list"),
    admin_write("dns.zone.approve"),
    admin_write("dns.zone.create"),
    admin_write("dns.zone.delete"),
    viewer_read("dns.zone.get"),
    viewer_read("dns.zone.list"),
    admin_write("dns.zone.sign"),
    admin_write("dns.zone.update"),
    admin_write("iam.application.delete"),
    viewer_read("iam.application.list"),
    admin_write("iam.application.set"),
    Action {
        name: "iam.audit.read",
        min_role: Role::Admin,
        mutates: false,
        granted_to_everyone: false,
    },
    viewer_read("iam.authority.get"),
    admin_write("iam.authority.rotate"),
    admin_write("iam.binding.create"),
    admin_write("iam.binding.delete"),
    viewer_read("iam.binding.get"),
    viewer_read("iam.binding.list"),
    admin_write("iam.boundary.set"),
    admin_write("iam.client.create"),
    admin_write("iam.client.delete"),
    viewer_read("iam.client.get"),
    viewer_read("iam.client.list"),
    admin_write("iam.client.update"),
    admin_write("iam.deny.create"),
    admin_write("iam.deny.delete"),
    viewer_read("iam.deny.list"),
    admin_write("iam.folder.create"),
    admin_write("iam.folder.delete"),
    viewer_read("iam.folder.list"),
    admin_write("iam.folder.update"),
    admin_write("iam.group.create"),
    admin_write("iam.group.delete"),
    viewer_read("iam.group.get"),
    viewer_read("iam.group.list"),
    admin_write("iam.group.update"),
    admin_write("iam.organisation.create"),
    admin_write("iam.organisation.delete"),
    viewer_read("iam.organisation.get"),
    viewer_read("iam.organisation.list"),
    admin_write("iam.organisation.update"),
    admin_write("iam.project.create"),
    admin_write("iam.project.delete"),
    viewer_read("iam.project.get"),
    viewer_read("iam.project.list"),
    admin_write("iam.project.update"),
    admin_write("iam.provider.delete"),
    viewer_read("iam.provider.list"),
    admin_write("iam.provider.set"),
    admin_write("iam.role.create"),
    admin_write("iam.role.delete"),
    everyone_read("iam.role.list"),
    admin_write("iam.role.update"),
    admin_write("iam.serviceaccount.create"),
    admin_write("iam.serviceaccount.delete"),
    viewer_read("iam.serviceaccount.get"),
    viewer_read("iam.serviceaccount.list"),
    admin_write("iam.serviceaccount.update"),
    admin_write("iam.signingkey.rotate"),
    admin_write("iam.user.create"),
    admin_write("iam.user.delete"),
    viewer_read("iam.user.get"),
    viewer_read("iam.user.list"),
    admin_write("iam.user.update"),
    operator_write("vmc.backup.delete"),
    viewer_read("vmc.backup.list"),
    operator_write("vmc.backup.restore"),
    operator_write("vmc.backup.verify"),
    operator_write("vmc.backupschedule.delete"),
    viewer_read("vmc.backupschedule.list"),
    operator_write("vmc.backupschedule.set"),
    admin_write("vmc.backuptarget.delete"),
    viewer_read("vmc.backuptarget.list"),
    admin_write("vmc.backuptarget.set"),
    admin_write("vmc.bridge.delete"),
    viewer_read("vmc.bridge.list"),
    admin_write("vmc.bridge.set"),
    operator_write("vmc.floatingip.create"),
    operator_write("vmc.floatingip.delete"),
    viewer_read("vmc.floatingip.list"),
    operator_write("vmc.floatingip.update"),
    operator_write("vmc.group.create"),
    operator_write("vmc.group.delete"),
    viewer_read("vmc.group.list"),
    admin_write("vmc.image.delete"),
    admin_write("vmc.image.import"),
    everyone_read("vmc.image.list"),
    admin_write("vmc.image.publish"),
    admin_write("vmc.ippool.delete"),
    viewer_read("vmc.ippool.list"),
    admin_write("vmc.ippool.set"),
    operator_write("vmc.loadbalancer.create"),
    operator_write("vmc.loadbalancer.delete"),
    viewer_read("vmc.loadbalancer.list"),
    operator_write("vmc.loadbalancer.update"),
    operator_write("vmc.network.create"),
    operator_write("vmc.network.delete"),
    viewer_read("vmc.network.list"),
    viewer_read("vmc.network.trace"),
    operator_write("vmc.network.update"),
    viewer_read("vmc.node.list"),
    admin_write("vmc.node.update"),
    viewer_read("vmc.overlay.get"),
    admin_write("vmc.overlay.set"),
    operator_write("vmc.portforward.create"),
    operator_write("vmc.portforward.delete"),
    viewer_read("vmc.portforward.list"),
    operator_write("vmc.projectimage.delete"),
    operator_write("vmc.projectimage.import"),
    viewer_read("vmc.projectimage.list"),
    viewer_read("vmc.quota.get"),
    admin_write("vmc.quota.set"),
    operator_write("vmc.securitygroup.create"),
    operator_write("vmc.securitygroup.delete"),
    viewer_read("vmc.securitygroup.list"),
    operator_write("vmc.securitygroup.update"),
    operator_write("vmc.snapshot.create"),
    operator_write("vmc.snapshot.delete"),
    viewer_read("vmc.snapshot.list"),
    operator_write("vmc.snapshot.rollback"),
    operator_write("vmc.vm.backup"),
    operator_write("vmc.vm.console"),
    operator_write("vmc.vm.create"),
    operator_write("vmc.vm.delete"),
    operator_write("vmc.vm.exec"),
    viewer_read("vmc.vm.get"),
    viewer_read("vmc.vm.list"),
    operator_write("vmc.vm.start"),
    operator_write("vmc.vm.stop"),
    operator_write("vmc.vm.update"),
    operator_write("vmc.volume.attach"),
    operator_write("vmc.volume.create"),
    operator_write("vmc.volume.delete"),
    operator_write("vmc.volume.detach"),
    operator_write("vmc.volume.download"),
    viewer_read("vmc.volume.get"),
    viewer_read("vmc.volume.list"),
    operator_write("vmc.volume.resize"),
    operator_write("vmc.volume.upload"),
];

/// Looks up a built-in permission by name.
#[must_use]
pub fn action(name: &str) -> Option<&'static Action> {
    ACTIONS
        .binary_search_by(|action| action.name.cmp(name))
        .ok()
        .and_then(|index| ACTIONS.get(index))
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
    fn each_role_includes_the_weaker_ones() {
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
