//! Limits on the objects that an organisation's administrators create above the project level, where no quota
//! applies.

use hearth_service::error::{ApiError, ErrorKind};
use iam_authz::{Change, Node, ResourceRef};
use iam_client::{OpContext, Snapshot};

use super::paths::organisation_of;

const MAX_PROJECTS: usize = 1000;
const MAX_FOLDERS: usize = 300;
const MAX_BINDINGS: usize = 5000;
const MAX_DENY_POLICIES: usize = 500;

/// Refuses a change that would exceed one of the limits. Callers who may set quotas are exempt.
pub(crate) fn check_limits(
    context: &OpContext,
    snapshot: &Snapshot,
    change: &Change,
) -> Result<(), ApiError> {
    let world = snapshot.world();
    // Returns the organisation whose limits apply to objects on a scope. There is none for the root, or for a
    // project, whose objects count against its quota instead.
    let limited_organisation = |scope: Node| match scope {
        Node::Project(_) => None,
        _ => organisation_of(snapshot, scope),
    };
    let (noun, limit, count) = match change {
        Change::PutProject(id, new) => {
            let is_already_counted = world
                .project(*id)
                .is_some_and(|old| old.organisation == new.organisation);
            if is_already_counted {
                return Ok(());
            }
            let existing = world
                .projects()
                .filter(|(_, other)| other.organisation == new.organisation);
            ("projects", MAX_PROJECTS, existing.count())
        }
        Change::PutFolder(id, new) if world.folder(*id).is_none() => {
            let existing = world
                .folders()
                .filter(|(_, other)| limited_organisation(other.parent) == limited_organisation(new.parent));
            ("folders", MAX_FOLDERS, existing.count())
        }
        Change::PutBinding(new) if limited_organisation(new.node).is_some() => {
            let existing = world
                .bindings()
                .filter(|other| limited_organisation(other.node) == limited_organisation(new.node));
            ("role bindings", MAX_BINDINGS, existing.count())
        }
        Change::PutDeny(new) if limited_organisation(new.node).is_some() => {
            let existing = world
                .denies()
                .filter(|other| limited_organisation(other.node) == limited_organisation(new.node));
            ("deny policies", MAX_DENY_POLICIES, existing.count())
        }
        _ => return Ok(()),
    };
    if count < limit || context.check("vmc.quota.set", &ResourceRef::Root).is_ok() {
        return Ok(());
    }
    Err(ApiError::new(
        ErrorKind::ResourceExhausted,
        format!("the organisation has reached its limit of {limit} {noun}"),
    )
    .hint("delete some, or ask the cluster's administrator to create it"))
}

#[cfg(test)]
mod tests {
    use std::time::{Instant, SystemTime};

    use hearth_types::{BindingId, DenyId, OrganisationId, PrincipalId, ProjectId};
    use iam_authz::{Binding, Deny, Organisation, Project, Role, Subject};
    use iam_client::testing::TestWorld;
    use uuid::Uuid;

    use super::*;

    /// Returns a change that creates a `"project"`, `"binding"` or `"deny"`. `number` makes a project's name
    /// unique.
    fn creation_of(kind: &str, organisation: OrganisationId, number: usize) -> Change {
        let id = Uuid::now_v7();
        let node = Node::Organisation(organisation);
        match kind {
            "project" => {
                let project = Project {
                    name: format!("p{number}").parse().unwrap(),
                    organisation,
                    folder: None,
                };
                Change::PutProject(ProjectId::from_uuid(id), project)
            }
            "binding" => Change::PutBinding(Binding {
                id: BindingId::from_uuid(id),
                subject: Subject::User(PrincipalId::from_uuid(id)),
                role: Role::Viewer.into(),
                node,
                condition: None,
            }),
            _ => Change::PutDeny(Deny {
                id: DenyId::from_uuid(id),
                node,
                actions: vec!["vmc.vm.exec".to_owned()],
                subjects: Vec::new(),
                except: Vec::new(),
                unless: None,
            }),
        }
    }

    #[test]
    fn each_limit_holds_per_organisation_unless_the_caller_sets_quotas() {
        let world = TestWorld::new().unwrap();
        // `root` is an administrator, who may set quotas. `ada` may not.
        let ada = world.user("ada").unwrap();
        let root = world.user("root").unwrap();
        world.bind(root, Role::Admin, Node::Root);
        let context_of = |user: PrincipalId| {
            let token = world.token(user).unwrap();
            let actor = world
                .authorizer()
                .authenticate(&token, SystemTime::now())
                .unwrap();
            OpContext::new(actor, "test", Instant::now(), world.authorizer())
        };
        let ada_context = context_of(ada);
        let root_context = context_of(root);
        let full = OrganisationId::from_uuid(Uuid::now_v7());
        let empty = OrganisationId::from_uuid(Uuid::now_v7());
        for (kind, limit) in [
            ("project", MAX_PROJECTS),
            ("binding", MAX_BINDINGS),
            ("deny", MAX_DENY_POLICIES),
        ] {
            let mut snapshot = Snapshot::empty();
            for (id, name) in [(full, "full"), (empty, "empty")] {
                let organisation = Organisation {
                    name: name.parse().unwrap(),
                };
                snapshot.world_mut().put_organisation(id, organisation);
            }

            // Fill the organisation `full`. The object that reaches the limit is still allowed.
            for number in 1..limit {
                snapshot.world_mut().apply(&creation_of(kind, full, number));
            }
            let last = creation_of(kind, full, limit);
            assert!(check_limits(&ada_context, &snapshot, &last).is_ok(), "{kind}");
            snapshot.world_mut().apply(&last);

            // One more is refused, but not for an administrator, and not in another organisation.
            let excess = creation_of(kind, full, 0);
            assert!(check_limits(&ada_context, &snapshot, &excess).is_err(), "{kind}");
            assert!(check_limits(&root_context, &snapshot, &excess).is_ok(), "{kind}");
            assert!(
                check_limits(&ada_context, &snapshot, &creation_of(kind, empty, 0)).is_ok(),
                "{kind}"
            );
        }
    }
}
