//! The entity graph: principals, groups and the scope hierarchy. Roles, bindings and deny policies are in
//! `policies.rs`.
//!
//! A scope ([`Node`]) is the root, an organisation, a folder or a project. Its *chain* is the scope followed
//! by its ancestors.
//!
//! Records are shared through `Arc`, so cloning a [`World`] for the next snapshot only copies pointers. The
//! maps that grow with the number of users are persistent data structures and are not copied at all.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use cedar_policy::Policy;
use hearth_types::{FolderId, Name, OrganisationId, PrincipalId, ProjectId};

use crate::engine;
use crate::policies::Policies;
use crate::{Folder, Group, Node, Organisation, Principal, PrincipalKind, Project, Subject};

/// Maximum number of nested group levels above a member.
pub const MAX_GROUP_DEPTH: usize = 8;
/// Maximum number of groups that a principal may belong to, directly or transitively. All requests of a
/// principal above this limit are denied.
pub const MAX_GROUPS_PER_PRINCIPAL: usize = 256;
/// Maximum nesting depth of folders.
pub const MAX_FOLDER_DEPTH: usize = 16;

/// The reason why a change to the entity graph is rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum GraphError {
    /// The group would contain itself.
    #[error("group `{0}` would contain itself")]
    Cycle(Name),
    /// Groups would nest deeper than [`MAX_GROUP_DEPTH`], or a member would belong to more than
    /// [`MAX_GROUPS_PER_PRINCIPAL`] groups.
    #[error(
        "group `{0}` would nest deeper than {MAX_GROUP_DEPTH} or put a member into more than {MAX_GROUPS_PER_PRINCIPAL} groups"
    )]
    TooDeep(Name),
    /// The new parent is the folder itself or a descendant, does not exist, cannot hold folders, or is in
    /// another organisation.
    #[error(
        "the folder `{0}` cannot be moved into itself, into one of its subfolders or to another organisation"
    )]
    InvalidParent(Name),
    /// Folders would nest deeper than [`MAX_FOLDER_DEPTH`].
    #[error("the folder `{0}` would nest deeper than {MAX_FOLDER_DEPTH} folders")]
    FolderDepth(Name),
}

/// A snapshot of all authorization data at one revision: principals, groups, the scope hierarchy and
/// policies.
#[derive(Clone, Debug, Default)]
pub struct World {
    principals: imbl::HashMap<PrincipalId, Arc<Principal>>,
    groups: imbl::HashMap<PrincipalId, Arc<Group>>,
    /// Reverse index of `groups`: the groups that list each subject as a direct member.
    groups_by_member: imbl::HashMap<Subject, BTreeSet<PrincipalId>>,
    organisations: BTreeMap<OrganisationId, Arc<Organisation>>,
    folders: BTreeMap<FolderId, Arc<Folder>>,
    projects: BTreeMap<ProjectId, Arc<Project>>,
    project_names: HashMap<Name, ProjectId>,
    /// The compiled permission boundary of each principal that has one. A boundary limits the principal to
    /// one role on one scope, whatever its bindings grant.
    boundaries: HashMap<PrincipalId, Arc<Policy>>,
    pub(crate) policies: Policies,
}

impl World {
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds or replaces a user or a service account.
    pub fn put_principal(&mut self, id: PrincipalId, principal: Principal) {
        self.boundaries.remove(&id);
        if let Some(cap) = principal.boundary {
            let policy = engine::compile_boundary(&subject_of(&principal, id), id, &cap);
            self.boundaries.insert(id, Arc::new(policy));
        }
        self.principals.insert(id, Arc::new(principal));
    }

    /// Removes a user or a service account. Its bindings remain but no longer match any caller.
    pub fn remove_principal(&mut self, id: PrincipalId) {
        self.principals.remove(&id);
        self.boundaries.remove(&id);
    }

    pub(crate) fn boundary(&self, subject: &Subject) -> Option<&Policy> {
        match subject {
            Subject::User(id) | Subject::ServiceAccount(id) => self.boundaries.get(id).map(Arc::as_ref),
            Subject::Group(_) | Subject::Workload(_) => None,
        }
    }

    /// Adds or replaces a group with all its members.
    pub fn put_group(&mut self, id: PrincipalId, group: Group) {
        self.remove_group(id);
        for member in &group.members {
            self.groups_by_member
                .entry(member.clone())
                .or_default()
                .insert(id);
        }
        self.groups.insert(id, Arc::new(group));
    }

    pub fn remove_group(&mut self, id: PrincipalId) {
        let Some(old) = self.groups.remove(&id) else {
            return;
        };
        for member in &old.members {
            if let Some(groups) = self.groups_by_member.get_mut(member) {
                groups.remove(&id);
                if groups.is_empty() {
                    self.groups_by_member.remove(member);
                }
            }
        }
    }

    /// Checks that storing `group` would create no cycle and exceed no limit. Only writers call this; readers
    /// accept whatever is stored.
    ///
    /// # Errors
    ///
    /// Returns [`GraphError::Cycle`] or [`GraphError::TooDeep`] with the group's name.
    pub fn check_group(&self, id: PrincipalId, group: &Group) -> Result<(), GraphError> {
        let mut updated = self.clone();
        updated.put_group(id, group.clone());
        let contains_itself = updated
            .ancestor_groups(&Subject::Group(id))
            .is_some_and(|ancestors| ancestors.contains(&id));
        if contains_itself {
            return Err(GraphError::Cycle(group.name.clone()));
        }

        // Only the new members and their transitive members gain groups, so only they need checking.
        let is_new = |member: &&Subject| self.direct_groups(member).all(|parent| parent != id);
        let mut pending: Vec<&Subject> = group.members.iter().filter(is_new).collect();
        let mut visited = BTreeSet::new();
        while let Some(member) = pending.pop() {
            let exceeds_limit = updated.ancestor_groups(member).is_none();
            if exceeds_limit {
                return Err(GraphError::TooDeep(group.name.clone()));
            }
            if let Subject::Group(subgroup_id) = member
                && visited.insert(subgroup_id)
                && let Some(subgroup) = updated.group(*subgroup_id)
            {
                pending.extend(&subgroup.members);
            }
        }
        Ok(())
    }

    /// Returns the groups that `subject` belongs to, directly or transitively, or `None` if their depth or
    /// number exceeds the limit.
    fn ancestor_groups(&self, subject: &Subject) -> Option<BTreeSet<PrincipalId>> {
        // Search breadth first, one level of nesting per iteration.
        let mut ancestors = BTreeSet::new();
        let mut layer: BTreeSet<PrincipalId> = self.direct_groups(subject).collect();
        for _ in 0..MAX_GROUP_DEPTH {
            let mut next_layer = BTreeSet::new();
            for id in layer {
                if ancestors.insert(id) {
                    next_layer.extend(self.direct_groups(&Subject::Group(id)));
                }
            }
            if ancestors.len() > MAX_GROUPS_PER_PRINCIPAL {
                return None;
            }
            if next_layer.is_empty() {
                return Some(ancestors);
            }
            layer = next_layer;
        }

        // The depth limit is reached. Any group in the remaining layer that is still unseen is too deep.
        let is_complete = layer.is_subset(&ancestors);
        if is_complete { Some(ancestors) } else { None }
    }

    /// Returns `subject` followed by all groups that it belongs to, or `None` if it does not exist or exceeds
    /// a group limit.
    #[must_use]
    pub fn subjects_of(&self, subject: &Subject) -> Option<Vec<Subject>> {
        let has_kind = |id: PrincipalId, kind: PrincipalKind| {
            self.principal(id).is_some_and(|principal| principal.kind == kind)
        };
        let exists = match subject {
            Subject::User(id) => has_kind(*id, PrincipalKind::User),
            Subject::ServiceAccount(id) => has_kind(*id, PrincipalKind::ServiceAccount),
            Subject::Group(id) => self.groups.contains_key(id),
            Subject::Workload(_) => true,
        };
        if !exists {
            return None;
        }
        let groups = self.ancestor_groups(subject)?;
        let mut subjects = Vec::with_capacity(groups.len() + 1);
        subjects.push(subject.clone());
        subjects.extend(groups.into_iter().map(Subject::Group));
        Some(subjects)
    }

    /// Adds or replaces an organisation.
    pub fn put_organisation(&mut self, id: OrganisationId, organisation: Organisation) {
        self.organisations.insert(id, Arc::new(organisation));
    }

    pub fn remove_organisation(&mut self, id: OrganisationId) {
        self.organisations.remove(&id);
    }

    /// Adds, renames or moves a folder.
    pub fn put_folder(&mut self, id: FolderId, folder: Folder) {
        self.folders.insert(id, Arc::new(folder));
    }

    /// Checks that `folder` may be stored under its parent: it must create no cycle, stay within the depth
    /// limit and stay in its organisation. Only writers call this.
    ///
    /// # Errors
    ///
    /// Returns [`GraphError::InvalidParent`] or [`GraphError::FolderDepth`] with the folder's name.
    pub fn check_folder(&self, id: FolderId, folder: &Folder) -> Result<(), GraphError> {
        let invalid_parent = || GraphError::InvalidParent(folder.name.clone());
        if !matches!(folder.parent, Node::Organisation(_) | Node::Folder(_)) {
            return Err(invalid_parent());
        }
        let parent_chain = self.chain(folder.parent).ok_or_else(invalid_parent)?;
        if parent_chain.contains(&Node::Folder(id)) {
            return Err(invalid_parent());
        }
        if let Some(old_chain) = self.chain(Node::Folder(id))
            && organisation_in(&old_chain) != organisation_in(&parent_chain)
        {
            return Err(invalid_parent());
        }

        // Subfolders move with the folder and must stay within the depth limit too.
        let parent_depth = parent_chain
            .iter()
            .filter(|node| matches!(node, Node::Folder(_)))
            .count();
        let folder_depth = parent_depth + 1;
        if folder_depth + self.folder_levels_below(id) > MAX_FOLDER_DEPTH {
            return Err(GraphError::FolderDepth(folder.name.clone()));
        }
        Ok(())
    }

    /// Returns how many levels of subfolders the folder `id` has.
    fn folder_levels_below(&self, id: FolderId) -> usize {
        self.folders
            .keys()
            .filter_map(|other| self.chain(Node::Folder(*other)))
            // The position of `id` in another folder's chain is that folder's distance below `id`.
            .filter_map(|chain| chain.iter().position(|node| *node == Node::Folder(id)))
            .max()
            .unwrap_or(0)
    }

    pub fn remove_folder(&mut self, id: FolderId) {
        self.folders.remove(&id);
    }

    /// Adds, renames or moves a project.
    pub fn put_project(&mut self, id: ProjectId, project: Project) {
        self.remove_project(id);
        self.project_names.insert(project.name.clone(), id);
        self.projects.insert(id, Arc::new(project));
    }

    pub fn remove_project(&mut self, id: ProjectId) {
        // Keep the entry in the name index if another project has taken over the name.
        if let Some(old) = self.projects.remove(&id)
            && self.project_names.get(&old.name) == Some(&id)
        {
            self.project_names.remove(&old.name);
        }
    }

    /// Returns `node` followed by its ancestors up to the root, or `None` if `node` or an ancestor does not
    /// exist.
    #[must_use]
    pub fn chain(&self, node: Node) -> Option<Vec<Node>> {
        let mut chain = vec![node];
        let mut current = node;
        // The longest valid chain is a project, `MAX_FOLDER_DEPTH` folders, an organisation and the root. The
        // bound also ends the loop if the stored folders form a cycle.
        for _ in 0..MAX_FOLDER_DEPTH + 3 {
            let next = match current {
                Node::Root => return Some(chain),
                Node::Organisation(id) => {
                    if !self.organisations.contains_key(&id) {
                        return None;
                    }
                    Node::Root
                }
                Node::Folder(id) => self.folders.get(&id)?.parent,
                Node::Project(id) => {
                    let project = self.projects.get(&id)?;
                    project
                        .folder
                        .map_or(Node::Organisation(project.organisation), Node::Folder)
                }
            };
            chain.push(next);
            current = next;
        }
        None
    }

    /// Returns the user or service account with this ID.
    #[must_use]
    pub fn principal(&self, id: PrincipalId) -> Option<&Principal> {
        self.principals.get(&id).map(Arc::as_ref)
    }

    /// Returns all users and service accounts, in arbitrary order.
    pub fn principals(&self) -> impl Iterator<Item = (PrincipalId, &Principal)> {
        self.principals
            .iter()
            .map(|(id, principal)| (*id, principal.as_ref()))
    }

    #[must_use]
    pub fn group(&self, id: PrincipalId) -> Option<&Group> {
        self.groups.get(&id).map(Arc::as_ref)
    }

    /// Returns all groups, in arbitrary order.
    pub fn groups(&self) -> impl Iterator<Item = (PrincipalId, &Group)> {
        self.groups.iter().map(|(id, group)| (*id, group.as_ref()))
    }

    #[must_use]
    pub fn organisation(&self, id: OrganisationId) -> Option<&Organisation> {
        self.organisations.get(&id).map(Arc::as_ref)
    }

    /// Returns all organisations, oldest first.
    pub fn organisations(&self) -> impl Iterator<Item = (OrganisationId, &Organisation)> {
        self.organisations
            .iter()
            .map(|(id, organisation)| (*id, organisation.as_ref()))
    }

    #[must_use]
    pub fn project(&self, id: ProjectId) -> Option<&Project> {
        self.projects.get(&id).map(Arc::as_ref)
    }

    #[must_use]
    pub fn project_by_name(&self, name: &Name) -> Option<(ProjectId, &Project)> {
        let id = *self.project_names.get(name)?;
        Some((id, self.project(id)?))
    }

    /// Returns all projects, oldest first.
    pub fn projects(&self) -> impl Iterator<Item = (ProjectId, &Project)> {
        self.projects.iter().map(|(id, project)| (*id, project.as_ref()))
    }

    #[must_use]
    pub fn folder(&self, id: FolderId) -> Option<&Folder> {
        self.folders.get(&id).map(Arc::as_ref)
    }

    /// Returns all folders, oldest first.
    pub fn folders(&self) -> impl Iterator<Item = (FolderId, &Folder)> {
        self.folders.iter().map(|(id, folder)| (*id, folder.as_ref()))
    }

    /// Returns the parent scope, or `None` if `node` is the root or does not exist.
    #[must_use]
    pub fn parent(&self, node: Node) -> Option<Node> {
        self.chain(node)?.get(1).copied()
    }

    /// Returns all scopes: the root, then organisations, folders and projects.
    pub fn nodes(&self) -> impl Iterator<Item = Node> + '_ {
        let organisations = self.organisations.keys().copied().map(Node::Organisation);
        let folders = self.folders.keys().copied().map(Node::Folder);
        let projects = self.projects.keys().copied().map(Node::Project);
        std::iter::once(Node::Root)
            .chain(organisations)
            .chain(folders)
            .chain(projects)
    }

    /// Returns `node` and all its descendants. This scans the whole hierarchy, so it suits changes and
    /// searches but not decisions.
    #[must_use]
    pub fn subtree(&self, node: Node) -> Vec<Node> {
        let is_in_subtree =
            |candidate: &Node| self.chain(*candidate).is_some_and(|chain| chain.contains(&node));
        self.nodes().filter(is_in_subtree).collect()
    }

    /// Returns the users, service accounts and workloads in a group, including nested groups. For any other
    /// subject, returns the subject itself.
    #[must_use]
    pub fn members_of(&self, subject: &Subject) -> BTreeSet<Subject> {
        let mut members = BTreeSet::new();
        let mut visited = BTreeSet::new();
        let mut pending = vec![subject.clone()];
        while let Some(next) = pending.pop() {
            match next {
                Subject::Group(id) => {
                    if visited.insert(id)
                        && let Some(group) = self.groups.get(&id)
                    {
                        pending.extend(group.members.iter().cloned());
                    }
                }
                member => {
                    members.insert(member);
                }
            }
        }
        members
    }

    /// Returns the groups that list `subject` as a direct member, whether or not the subject exists.
    pub fn direct_groups<'a>(&'a self, subject: &Subject) -> impl Iterator<Item = PrincipalId> + use<'a> {
        self.groups_by_member.get(subject).into_iter().flatten().copied()
    }
}

pub(crate) const fn subject_of(principal: &Principal, id: PrincipalId) -> Subject {
    match principal.kind {
        PrincipalKind::User => Subject::User(id),
        PrincipalKind::ServiceAccount => Subject::ServiceAccount(id),
    }
}

fn organisation_in(chain: &[Node]) -> Option<Node> {
    chain
        .iter()
        .copied()
        .find(|node| matches!(node, Node::Organisation(_)))
}
