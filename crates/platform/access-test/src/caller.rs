//! The test user who sends a table's requests. The user's permissions are replaced between requests.

use std::time::{Duration, SystemTime};

use hearth_types::{BindingId, PrincipalId, RoleId};
use iam_client::records::{BindingRecord, RoleRecord, VERSION, binding_key, role_key};
use iam_client::testing::TestWorld;
use iam_client::{Authorizer, Node, Role, RoleRef, Subject};
use uuid::Uuid;

use crate::table::Scope;
use crate::{OTHER_PROJECT, PROJECT};

/// Pseudo-action that grants the built-in admin role instead of a single permission.
pub(crate) const ADMIN_ROLE: &str = "admin";
/// Pseudo-action that grants a custom role with all the permissions of the admin role.
pub(crate) const ALL_PERMISSIONS: &str = "*";
/// Maximum number of grants that the caller can hold at once.
const MAX_GRANTS: usize = 16;

/// The credentials that a [`crate::PermissionTest`] uses.
#[derive(Debug)]
pub struct Caller {
    /// The server's authorizer. It must know [`PROJECT`] and [`OTHER_PROJECT`].
    pub authorizer: Authorizer,
    /// The test user, who initially has no bindings.
    pub user: PrincipalId,
    /// An access token of `user` that may also create lasting credentials, such as TSIG keys.
    pub token: String,
    /// An access token of `user` that may not create credentials.
    pub ordinary_token: String,
    /// An access token of the administrator, for set-up.
    pub admin_token: String,
    /// An access token of the administrator that has expired but is otherwise valid.
    pub expired_token: String,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Grant<'a> {
    pub(crate) action: &'a str,
    pub(crate) scope: Scope,
}

impl Caller {
    /// Adds the test user and the administrator to `world`, and creates the two projects if they do not
    /// exist.
    #[must_use]
    pub fn in_world(world: &TestWorld) -> Self {
        for project in [PROJECT, OTHER_PROJECT] {
            if world.authorizer().project(&project.parse().unwrap()).is_none() {
                world.project(project).unwrap();
            }
        }
        let user = world.user("caller").unwrap();
        let admin = world.user("setup").unwrap();
        world.bind(admin, Role::Admin, Node::Root);
        let yesterday = SystemTime::now() - Duration::from_secs(86_400);
        Self {
            authorizer: world.authorizer(),
            user,
            // `dns_keys_token` issues a token that may also create TSIG keys.
            token: world.dns_keys_token(user).unwrap(),
            ordinary_token: world.token(user).unwrap(),
            admin_token: world.dns_keys_token(admin).unwrap(),
            expired_token: world.token_at(admin, yesterday).unwrap(),
        }
    }

    fn node(&self, scope: Scope) -> Node {
        let project = |name: &str| self.authorizer.project(&name.parse().unwrap()).unwrap();
        match scope {
            Scope::Root => Node::Root,
            Scope::Organisation => Node::Organisation(project(PROJECT).organisation),
            Scope::Project => Node::Project(project(PROJECT).id),
            Scope::OtherProject => Node::Project(project(OTHER_PROJECT).id),
        }
    }

    /// Replaces the user's permissions. Each grant is a binding of a role with one permission.
    pub(crate) fn set_grants(&self, grants: &[Grant<'_>]) {
        assert!(grants.len() <= MAX_GRANTS);
        let mut changes = Vec::new();
        // Each slot has a fixed id, so its binding from the previous call is overwritten or deleted.
        for slot in 0..MAX_GRANTS {
            let id = Uuid::from_u64_pair(1, slot as u64);
            let binding_key = binding_key(BindingId::from_uuid(id));
            let Some(grant) = grants.get(slot) else {
                // A change without a value deletes the key.
                changes.push((binding_key, None));
                continue;
            };
            let role_id = RoleId::from_uuid(id);
            let role = RoleRecord {
                v: VERSION,
                name: format!("grant-{slot}").parse().unwrap(),
                owner: Node::Root,
                actions: match grant.action {
                    ALL_PERMISSIONS => Role::Admin
                        .actions()
                        .map(|action| action.name.to_owned())
                        .collect(),
                    action => vec![action.to_owned()],
                },
            };
            let binding = BindingRecord {
                v: VERSION,
                subject: Subject::User(self.user),
                role: match grant.action {
                    ADMIN_ROLE => Role::Admin.into(),
                    _ => RoleRef::Custom(role_id),
                },
                node: self.node(grant.scope),
                condition: None,
            };
            changes.push((role_key(role_id), Some(serde_json::to_vec(&role).unwrap())));
            changes.push((binding_key, Some(serde_json::to_vec(&binding).unwrap())));
        }
        // Keep the current revision. Aegis, the IAM service, compares it with the revision of its store.
        let changes = changes
            .iter()
            .map(|(key, value)| (key.as_str(), value.as_deref()));
        self.authorizer.apply(self.authorizer.revision(), changes);
    }
}
