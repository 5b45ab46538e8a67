//! A change to the authorization state, represented as a value so that it can be checked for privilege
//! escalation and applied in a dry run.

use hearth_types::{BindingId, DenyId, FolderId, OrganisationId, PrincipalId, ProjectId, RoleId};

use crate::{Binding, CustomRole, Deny, Folder, Group, Organisation, Principal, Project, World};

/// A change to one record. A `Put` creates the record, or replaces the one with the same id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Creates or replaces a user or service account.
    PutPrincipal(PrincipalId, Principal),
    RemovePrincipal(PrincipalId),
    /// Creates or replaces a group, including its member list.
    PutGroup(PrincipalId, Group),
    RemoveGroup(PrincipalId),
    PutOrganisation(OrganisationId, Organisation),
    RemoveOrganisation(OrganisationId),
    /// Creates or replaces a folder. A different parent moves it.
    PutFolder(FolderId, Folder),
    RemoveFolder(FolderId),
    /// Creates or replaces a project. A different organisation or folder moves it.
    PutProject(ProjectId, Project),
    RemoveProject(ProjectId),
    PutRole(RoleId, CustomRole),
    RemoveRole(RoleId),
    PutBinding(Binding),
    RemoveBinding(BindingId),
    PutDeny(Deny),
    RemoveDeny(DenyId),
}

impl World {
    /// Applies `change` without any authorization check.
    pub fn apply(&mut self, change: &Change) {
        match change.clone() {
            Change::PutPrincipal(id, principal) => self.put_principal(id, principal),
            Change::RemovePrincipal(id) => self.remove_principal(id),
            Change::PutGroup(id, group) => self.put_group(id, group),
            Change::RemoveGroup(id) => self.remove_group(id),
            Change::PutOrganisation(id, organisation) => self.put_organisation(id, organisation),
            Change::RemoveOrganisation(id) => self.remove_organisation(id),
            Change::PutFolder(id, folder) => self.put_folder(id, folder),
            Change::RemoveFolder(id) => self.remove_folder(id),
            Change::PutProject(id, project) => self.put_project(id, project),
            Change::RemoveProject(id) => self.remove_project(id),
            Change::PutRole(id, role) => self.put_role(id, role),
            Change::RemoveRole(id) => self.remove_role(id),
            Change::PutBinding(binding) => self.put_binding(binding),
            Change::RemoveBinding(id) => self.remove_binding(id),
            Change::PutDeny(deny) => self.put_deny(deny),
            Change::RemoveDeny(id) => self.remove_deny(id),
        }
    }
}
