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
    // Objects inside a project count against its quota instead.
    let owner = |scope: Node| match scope {
        Node::Project(_) => None,
        _ => organisation_of(snapshot, scope),
    };
    let (noun, limit, count) = match change {
        Change::PutProject(id, new) => {
            if world
                .project(*id)
                .is_some_and(|old| old.organisation == new.organisation)
            {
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
                .filter(|(_, other)| owner(other.parent) == owner(new.parent));
            ("folders", MAX_FOLDERS, existing.count())
        }
        Change::PutBinding(new) if owner(new.node).is_some() => {
            let existing = world
                .bindings()
                .filter(|other| owner(other.node) == owner(new.node));
            ("role bindings", MAX_BINDINGS, existing.count())
        }
        Change::PutDeny(new) if owner(new.node).is_some() => {
            let existing = world
                .denies()
                .filter(|other| owner(other.node) == owner(new.node));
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

    fn create_change(kind: &str, organisation: OrganisationId, number: usize) -> Change {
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

            for number in 1..limit {
                snapshot.world_mut().apply(&create_change(kind, full, number));
            }
            let last = create_change(kind, full, limit);
            assert!(check_limits(&ada_context, &snapshot, &last).is_ok(), "{kind}");
            snapshot.world_mut().apply(&last);

            let excess = create_change(kind, full, 0);
            assert!(check_limits(&ada_context, &snapshot, &excess).is_err(), "{kind}");
            assert!(check_limits(&root_context, &snapshot, &excess).is_ok(), "{kind}");
            assert!(
                check_limits(&ada_context, &snapshot, &create_change(kind, empty, 0)).is_ok(),
                "{kind}"
            );
        }
    }
}
