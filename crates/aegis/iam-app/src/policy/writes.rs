//! Converts a policy [`Change`] to writes of the records that every service reads.

use hearth_service::error::{ApiError, ErrorKind};
use iam_authz::{
    Binding, Change, CustomRole, Deny, Folder, Group, Organisation, Principal, Project, Subject, World,
};
use iam_client::Snapshot;
use iam_client::records::{
    APPLICATION_ACTION_PREFIX, BindingRecord, DenyRecord, FolderRecord, GroupRecord, OrganisationRecord,
    PrincipalRecord, ProjectRecord, RoleRecord, VERSION, binding_key, conditional_binding_key, deny_key,
    folder_key, group_key, organisation_key, principal_key, project_key, role_key,
};
use serde::Serialize;

use crate::store::Commit;

fn principal_record(principal: &Principal) -> PrincipalRecord {
    let Principal {
        kind,
        name,
        disabled,
        epoch,
        project,
        boundary,
    } = principal.clone();
    PrincipalRecord {
        v: VERSION,
        kind,
        name,
        disabled,
        epoch,
        project,
        boundary,
    }
}

fn binding_store_key(binding: &Binding) -> String {
    match binding.condition {
        None => binding_key(binding.id),
        Some(_) => conditional_binding_key(binding.id),
    }
}

fn role_record(role: &CustomRole) -> RoleRecord {
    let application_actions = role
        .application_actions
        .iter()
        .map(|action| format!("{APPLICATION_ACTION_PREFIX}{action}"));
    RoleRecord {
        v: VERSION,
        name: role.name.clone(),
        owner: role.owner,
        actions: role
            .actions
            .iter()
            .map(|&action| action.to_owned())
            .chain(application_actions)
            .collect(),
    }
}

fn deny_record(deny: &Deny) -> DenyRecord {
    DenyRecord {
        v: VERSION,
        node: deny.node,
        actions: deny.actions.clone(),
        subjects: deny.subjects.clone(),
        except: deny.except.clone(),
        // `unless` is the condition that exempts a request from the deny policy. It is a plain struct, so
        // serializing it cannot fail. If it did, the deny policy would apply without an exemption.
        unless: deny
            .unless
            .as_ref()
            .map(|unless| serde_json::to_value(unless).unwrap_or_default()),
    }
}

fn group_record(group: &Group) -> GroupRecord {
    let name = group.name.clone();
    let members = group.members.clone();
    GroupRecord {
        v: VERSION,
        name,
        members,
    }
}

fn organisation_record(organisation: &Organisation) -> OrganisationRecord {
    let name = organisation.name.clone();
    OrganisationRecord { v: VERSION, name }
}

fn folder_record(folder: &Folder) -> FolderRecord {
    let name = folder.name.clone();
    let parent = folder.parent;
    FolderRecord {
        v: VERSION,
        name,
        parent,
    }
}

fn project_record(project: &Project) -> ProjectRecord {
    ProjectRecord {
        v: VERSION,
        name: project.name.clone(),
        organisation: project.organisation,
        folder: project.folder,
    }
}

pub(crate) fn binding_record(binding: &Binding) -> BindingRecord {
    BindingRecord {
        v: VERSION,
        subject: binding.subject.clone(),
        role: binding.role,
        node: binding.node,
        condition: binding.condition.clone(),
    }
}

impl Commit {
    /// Adds the write that changes a policy record from `old` to `new`. `None` means that the record is
    /// absent.
    fn replace_with<T, R: Serialize>(
        self,
        key: String,
        to_record: fn(&T) -> R,
        old: Option<&T>,
        new: Option<&T>,
    ) -> Self {
        self.replace(key, old.map(to_record).as_ref(), new.map(to_record).as_ref())
    }

    /// Adds the writes for several changes to different records.
    pub(crate) fn changes(mut self, world: &World, changes: &[Change]) -> Self {
        for change in changes {
            self = self.change(world, change);
        }
        self
    }

    /// Adds the writes for `change`. `world` is the state before the change.
    pub(crate) fn change(self, world: &World, change: &Change) -> Self {
        match change {
            Change::PutPrincipal(id, new) => self.replace_with(
                principal_key(*id),
                principal_record,
                world.principal(*id),
                Some(new),
            ),
            Change::RemovePrincipal(id) => {
                self.replace_with(principal_key(*id), principal_record, world.principal(*id), None)
            }
            Change::PutGroup(id, new) => {
                self.replace_with(group_key(*id), group_record, world.group(*id), Some(new))
            }
            Change::RemoveGroup(id) => {
                self.replace_with(group_key(*id), group_record, world.group(*id), None)
            }
            Change::PutOrganisation(id, new) => {
                let old = world.organisation(*id);
                self.replace_with(organisation_key(*id), organisation_record, old, Some(new))
            }
            Change::RemoveOrganisation(id) => {
                let old = world.organisation(*id);
                self.replace_with(organisation_key(*id), organisation_record, old, None)
            }
            Change::PutFolder(id, new) => {
                self.replace_with(folder_key(*id), folder_record, world.folder(*id), Some(new))
            }
            Change::RemoveFolder(id) => {
                self.replace_with(folder_key(*id), folder_record, world.folder(*id), None)
            }
            Change::PutProject(id, new) => {
                self.replace_with(project_key(*id), project_record, world.project(*id), Some(new))
            }
            Change::RemoveProject(id) => {
                self.replace_with(project_key(*id), project_record, world.project(*id), None)
            }
            Change::PutRole(id, new) => {
                self.replace_with(role_key(*id), role_record, world.role(*id), Some(new))
            }
            Change::RemoveRole(id) => self.replace_with(role_key(*id), role_record, world.role(*id), None),
            Change::PutBinding(new) => {
                let old = world.binding(new.id);
                self.replace_with(binding_store_key(new), binding_record, old, Some(new))
            }
            Change::RemoveBinding(id) => match world.binding(*id) {
                Some(old) => self.replace_with(binding_store_key(old), binding_record, Some(old), None),
                None => self,
            },
            Change::PutDeny(new) => {
                self.replace_with(deny_key(new.id), deny_record, world.deny(new.id), Some(new))
            }
            Change::RemoveDeny(id) => self.replace_with(deny_key(*id), deny_record, world.deny(*id), None),
        }
    }
}

/// Maximum number of role bindings created or deleted in one transaction, which is limited to 128 operations.
pub(crate) const MAX_BINDINGS_PER_TXN: usize = 100;

/// Adds the deletion of all of the subject's role bindings to `commit`.
pub(crate) fn delete_subject_bindings(
    mut commit: Commit,
    snapshot: &Snapshot,
    subject: &Subject,
) -> Result<Commit, ApiError> {
    let bindings: Vec<_> = snapshot
        .world()
        .bindings()
        .filter(|candidate| &candidate.subject == subject)
        .collect();
    if bindings.len() > MAX_BINDINGS_PER_TXN {
        return Err(
            ApiError::new(ErrorKind::FailedPrecondition, "it has more than 100 bindings")
                .hint("delete some of its bindings first"),
        );
    }
    for binding in bindings {
        commit = commit.change(snapshot.world(), &Change::RemoveBinding(binding.id));
    }
    Ok(commit)
}
