//! The entity graph: principals, groups, the hierarchy. What is bound and denied in it stands in `policies.rs`.
//!
//! Records are shared by `Arc`, so that cloning a world for the next snapshot copies pointers only. The maps that grow
//! with the number of users are persistent, and are not copied at all.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use cedar_policy::Policy;
use hearth_types::{FolderId, Name, OrganisationId, PrincipalId, ProjectId};

use crate::engine;
use crate::policies::Policies;
use crate::{Folder, Group, Node, Organisation, Principal, PrincipalKind, Project, Subject};

/// Deepest nesting of groups: a member, its group, that group's group, and so on.
pub const MAX_GROUP_DEPTH: usize = 8;
/// Most groups that one principal may be in, directly and through others. A principal in more is denied everything.
pub const MAX_GROUPS_OF_ONE: usize = 256;
/// Deepest nesting of folders.
pub const MAX_FOLDER_DEPTH: usize = 16;

/// Why a change to the graph is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum GraphError {
    /// The group would contain itself.
    #[error("group `{0}` would contain itself")]
    Cycle(Name),
    /// Nested more than [`MAX_GROUP_DEPTH`] deep, or a member would be in more than [`MAX_GROUPS_OF_ONE`].
    #[error(
        "group `{0}` would nest deeper than {MAX_GROUP_DEPTH} or put a member into more than {MAX_GROUPS_OF_ONE} groups"
    )]
    TooDeep(Name),
    /// The folder would lie in itself, in nothing, or in another organisation than it is in.
    #[error(
        "the folder `{0}` cannot be moved into itself, into one of its subfolders or to another organisation"
    )]
    Place(Name),
    /// Nested more than [`MAX_FOLDER_DEPTH`] deep.
    #[error("the folder `{0}` would nest deeper than {MAX_FOLDER_DEPTH} folders")]
    FolderDepth(Name),
}

/// Principals, groups, the hierarchy and the bindings at one revision.
#[derive(Clone, Debug, Default)]
pub struct World {
    principals: imbl::HashMap<PrincipalId, Arc<Principal>>,
    groups: imbl::HashMap<PrincipalId, Arc<Group>>,
    groups_of: imbl::HashMap<Subject, BTreeSet<PrincipalId>>,
    organisations: BTreeMap<OrganisationId, Arc<Organisation>>,
    folders: BTreeMap<FolderId, Arc<Folder>>,
    projects: BTreeMap<ProjectId, Arc<Project>>,
    project_names: HashMap<Name, ProjectId>,
    boundaries: HashMap<PrincipalId, Arc<Policy>>,
    pub(crate) policies: Policies,
}

impl World {
    /// A world without anything.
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

    /// Removes a user or a service account. Its bindings stay and bind nobody.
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
            self.groups_of.entry(member.clone()).or_default().insert(id);
        }
        self.groups.insert(id, Arc::new(group));
    }

    /// Removes a group.
    pub fn remove_group(&mut self, id: PrincipalId) {
        let Some(old) = self.groups.remove(&id) else {
            return;
        };
        for member in &old.members {
            if let Some(groups) = self.groups_of.get_mut(member) {
                groups.remove(&id);
                if groups.is_empty() {
                    self.groups_of.remove(member);
                }
            }
        }
    }

    /// Whether the group may be put: no cycle, no limit broken. For the writer; a reader takes what is stored.
    ///
    /// # Errors
    ///
    /// [`GraphError`] names the group and the limit.
    pub fn check_group(&self, id: PrincipalId, group: &Group) -> Result<(), GraphError> {
        let mut next = self.clone();
        next.put_group(id, group.clone());
        if next
            .above(&Subject::Group(id))
            .is_some_and(|above| above.contains(&id))
        {
            return Err(GraphError::Cycle(group.name.clone()));
        }
        // Only the new members, and everything below them, get more groups.
        let is_new = |member: &&Subject| self.direct_groups(member).all(|above| above != id);
        let mut open: Vec<&Subject> = group.members.iter().filter(is_new).collect();
        let mut seen = BTreeSet::new();
        while let Some(member) = open.pop() {
            if next.above(member).is_none() {
                return Err(GraphError::TooDeep(group.name.clone()));
            }
            if let Subject::Group(below) = member
                && seen.insert(below)
            {
                open.extend(next.group(*below).into_iter().flat_map(|below| &below.members));
            }
        }
        Ok(())
    }

    /// The groups at any distance above; `None` when a limit is broken.
    fn above(&self, subject: &Subject) -> Option<BTreeSet<PrincipalId>> {
        let mut found = BTreeSet::new();
        let mut layer: BTreeSet<PrincipalId> = self.groups_of.get(subject).cloned().unwrap_or_default();
        for _ in 0..MAX_GROUP_DEPTH {
            let mut next = BTreeSet::new();
            for id in layer {
                if found.insert(id) {
                    next.extend(
                        self.groups_of
                            .get(&Subject::Group(id))
                            .into_iter()
                            .flatten()
                            .copied(),
                    );
                }
            }
            if found.len() > MAX_GROUPS_OF_ONE {
                return None;
            }
            if next.is_empty() {
                return Some(found);
            }
            layer = next;
        }
        layer.is_subset(&found).then_some(found)
    }

    /// The subject and every group above it; `None` when it does not exist or is in too many groups.
    #[must_use]
    pub fn subjects_of(&self, subject: &Subject) -> Option<Vec<Subject>> {
        let exists = match subject {
            Subject::User(id) => self
                .principals
                .get(id)
                .is_some_and(|p| p.kind == PrincipalKind::User),
            Subject::ServiceAccount(id) => self
                .principals
                .get(id)
                .is_some_and(|p| p.kind == PrincipalKind::ServiceAccount),
            Subject::Group(id) => self.groups.contains_key(id),
            Subject::Workload(_) => true,
        };
        if !exists {
            return None;
        }
        let above = self.above(subject)?;
        let mut all = Vec::with_capacity(above.len() + 1);
        all.push(subject.clone());
        all.extend(above.into_iter().map(Subject::Group));
        Some(all)
    }

    /// Adds or replaces an organisation.
    pub fn put_organisation(&mut self, id: OrganisationId, organisation: Organisation) {
        self.organisations.insert(id, Arc::new(organisation));
    }

    /// Removes an organisation.
    pub fn remove_organisation(&mut self, id: OrganisationId) {
        self.organisations.remove(&id);
    }

    /// Adds, renames or moves a folder.
    pub fn put_folder(&mut self, id: FolderId, folder: Folder) {
        self.folders.insert(id, Arc::new(folder));
    }

    /// Whether the folder may be put there: no cycle, not too deep, in its organisation. For the writer.
    ///
    /// # Errors
    ///
    /// [`GraphError`] names the folder and the limit.
    pub fn check_folder(&self, id: FolderId, folder: &Folder) -> Result<(), GraphError> {
        let wrong = || GraphError::Place(folder.name.clone());
        if !matches!(folder.parent, Node::Organisation(_) | Node::Folder(_)) {
            return Err(wrong());
        }
        let chain = self.chain(folder.parent).ok_or_else(wrong)?;
        if chain.contains(&Node::Folder(id)) {
            return Err(wrong());
        }
        if let Some(old) = self.chain(Node::Folder(id))
            && organisation_in(&old) != organisation_in(&chain)
        {
            return Err(wrong());
        }
        // What lies beneath moves along and must stay within the limit too.
        let above = chain
            .iter()
            .filter(|node| matches!(node, Node::Folder(_)))
            .count();
        let below = self.folders.keys().filter_map(|other| {
            let chain = self.chain(Node::Folder(*other))?;
            chain.iter().position(|node| *node == Node::Folder(id))
        });
        if above + below.max().unwrap_or(0) + 1 > MAX_FOLDER_DEPTH {
            return Err(GraphError::FolderDepth(folder.name.clone()));
        }
        Ok(())
    }

    /// Removes a folder.
    pub fn remove_folder(&mut self, id: FolderId) {
        self.folders.remove(&id);
    }

    /// Adds, renames or moves a project.
    pub fn put_project(&mut self, id: ProjectId, project: Project) {
        self.remove_project(id);
        self.project_names.insert(project.name.clone(), id);
        self.projects.insert(id, Arc::new(project));
    }

    /// Removes a project.
    pub fn remove_project(&mut self, id: ProjectId) {
        if let Some(old) = self.projects.remove(&id)
            && self.project_names.get(&old.name) == Some(&id)
        {
            self.project_names.remove(&old.name);
        }
    }

    /// The place and everything above it, lowest first; `None` when the place does not exist.
    #[must_use]
    pub fn chain(&self, node: Node) -> Option<Vec<Node>> {
        let mut chain = vec![node];
        let mut at = node;
        for _ in 0..MAX_FOLDER_DEPTH + 3 {
            let next = match at {
                Node::Root => return Some(chain),
                Node::Organisation(id) => self.organisations.get(&id).map(|_| Node::Root)?,
                Node::Folder(id) => self.folders.get(&id)?.parent,
                Node::Project(id) => {
                    let project = self.projects.get(&id)?;
                    project
                        .folder
                        .map_or(Node::Organisation(project.organisation), Node::Folder)
                }
            };
            chain.push(next);
            at = next;
        }
        None
    }

    /// A user or a service account.
    #[must_use]
    pub fn principal(&self, id: PrincipalId) -> Option<&Principal> {
        self.principals.get(&id).map(Arc::as_ref)
    }

    /// Every user and service account, in no order.
    pub fn principals(&self) -> impl Iterator<Item = (PrincipalId, &Principal)> {
        self.principals
            .iter()
            .map(|(id, principal)| (*id, principal.as_ref()))
    }

    /// A group.
    #[must_use]
    pub fn group(&self, id: PrincipalId) -> Option<&Group> {
        self.groups.get(&id).map(Arc::as_ref)
    }

    /// Every group, in no order.
    pub fn groups(&self) -> impl Iterator<Item = (PrincipalId, &Group)> {
        self.groups.iter().map(|(id, group)| (*id, group.as_ref()))
    }

    /// An organisation.
    #[must_use]
    pub fn organisation(&self, id: OrganisationId) -> Option<&Organisation> {
        self.organisations.get(&id).map(Arc::as_ref)
    }

    /// Every organisation, oldest first.
    pub fn organisations(&self) -> impl Iterator<Item = (OrganisationId, &Organisation)> {
        self.organisations
            .iter()
            .map(|(id, organisation)| (*id, organisation.as_ref()))
    }

    /// A project.
    #[must_use]
    pub fn project(&self, id: ProjectId) -> Option<&Project> {
        self.projects.get(&id).map(Arc::as_ref)
    }

    /// The project of that name.
    #[must_use]
    pub fn project_by_name(&self, name: &Name) -> Option<(ProjectId, &Project)> {
        let id = *self.project_names.get(name)?;
        Some((id, self.project(id)?))
    }

    /// Every project, oldest first.
    pub fn projects(&self) -> impl Iterator<Item = (ProjectId, &Project)> {
        self.projects.iter().map(|(id, project)| (*id, project.as_ref()))
    }

    /// A folder.
    #[must_use]
    pub fn folder(&self, id: FolderId) -> Option<&Folder> {
        self.folders.get(&id).map(Arc::as_ref)
    }

    /// Every folder, oldest first.
    pub fn folders(&self) -> impl Iterator<Item = (FolderId, &Folder)> {
        self.folders.iter().map(|(id, folder)| (*id, folder.as_ref()))
    }

    /// The place that it lies in; `None` for the root and for what does not exist.
    #[must_use]
    pub fn parent(&self, node: Node) -> Option<Node> {
        self.chain(node)?.get(1).copied()
    }

    /// Every place: the root, organisations, folders, projects.
    pub fn nodes(&self) -> impl Iterator<Item = Node> + '_ {
        let organisations = self.organisations.keys().copied().map(Node::Organisation);
        let folders = self.folders.keys().copied().map(Node::Folder);
        let projects = self.projects.keys().copied().map(Node::Project);
        std::iter::once(Node::Root)
            .chain(organisations)
            .chain(folders)
            .chain(projects)
    }

    /// The place and everything beneath it. It walks the whole hierarchy: for changes and searches, not for decisions.
    #[must_use]
    pub fn beneath(&self, node: Node) -> Vec<Node> {
        let is_beneath = |one: &Node| self.chain(*one).is_some_and(|chain| chain.contains(&node));
        self.nodes().filter(is_beneath).collect()
    }

    /// The users, service accounts and workloads that are the subject or in it, at any distance.
    #[must_use]
    pub fn members_of(&self, subject: &Subject) -> BTreeSet<Subject> {
        let mut found = BTreeSet::new();
        let mut seen = BTreeSet::new();
        let mut open = vec![subject.clone()];
        while let Some(next) = open.pop() {
            match next {
                Subject::Group(id) => {
                    if seen.insert(id)
                        && let Some(group) = self.groups.get(&id)
                    {
                        open.extend(group.members.iter().cloned());
                    }
                }
                one => {
                    found.insert(one);
                }
            }
        }
        found
    }

    /// The groups that list the subject as a member, whether or not it exists.
    pub fn direct_groups<'a>(&'a self, subject: &Subject) -> impl Iterator<Item = PrincipalId> + use<'a> {
        self.groups_of.get(subject).into_iter().flatten().copied()
    }
}

/// A principal as a subject.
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
