//! Random-walk test of privilege escalation: a limited administrator and colluding principals make random
//! changes, and none of them may gain a permission.
//!
//! The colluding principals are the *team*. Their combined initial permissions, per scope and context, are
//! the *baseline*: the upper bound for every member. A scope that is created during the walk inherits the
//! baseline of its parent.
//!
//! A *scope* (`Node`) is the root, an organisation, a folder or a project. A *boundary* limits a principal,
//! and a *cap* limits a token, to one role on one scope. Records are numbered, and helpers such as
//! `folder_id(n)` derive an ID from the number.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::{Discriminant, discriminant};

use super::random::{
    self, Rng, binding_id, deny_id, folder_id, group_id, organisation_id, principal_id, project_id, role_id,
};
use crate::*;

// The numbers of the initial principals. Anna, Bob, Carl and Dora form the team.
/// The limited administrator: administers folder 0, and manages groups, roles, users and boundaries.
const ANNA: u64 = 0;
/// A root administrator whose boundary allows only viewing folder 0.
const BOB: u64 = 2;
/// A disabled administrator of organisation 0.
const CARL: u64 = 4;
/// The administrator of folder 3.
const DORA: u64 = 8;
/// A service account that administers organisation 0, but belongs to a project in Anna's folder.
const PRIVILEGED_ACCOUNT: u64 = 1;
/// A root administrator who is not on the team.
const OUTSIDER: u64 = 6;

// The numbers of the initial custom roles and groups.
const DELEGATE_ROLE: u64 = 0;
const VM_READER_ROLE: u64 = 1;
const ZONE_READER_ROLE: u64 = 2;
const CREATOR_ROLE: u64 = 3;
/// A member of `OPERATORS_GROUP`, and exempt from one deny policy. It starts empty.
const INNER_GROUP: u64 = 0;
/// Has the operator role on the root.
const OPERATORS_GROUP: u64 = 1;
/// Contains Anna, and is the subject of one deny policy.
const ANNAS_GROUP: u64 = 2;

/// The number of the first initial binding, and of the first initial deny policy.
const FIRST_POLICY_NUMBER: u64 = 1000;
/// Records that the walk creates get higher numbers than this, so they never replace an initial record.
const MAX_INITIAL_NUMBER: u64 = 10_000;

// The walk creates no further record of a kind once the world has this many.
const MAX_FOLDERS: usize = 6;
const MAX_PROJECTS: usize = 8;
const MAX_ROLES: usize = 6;
const MAX_PRINCIPALS: usize = 10;

/// The request contexts in which permissions are compared.
fn contexts() -> [Context; 3] {
    let without_attributes = Context::new(AuthenticatedBy::Token);
    let with_attributes = Context {
        time_s: Some(1000),
        source: Some("10.1.2.3".parse().unwrap()),
        mfa_age_s: Some(10),
        ..without_attributes
    };
    let at_later_time = Context {
        time_s: Some(5000),
        ..with_attributes
    };
    [without_attributes, with_attributes, at_later_time]
}

fn new_principal(kind: PrincipalKind, n: u64) -> Principal {
    Principal {
        kind,
        name: format!("p{n}").parse().unwrap(),
        disabled: false,
        epoch: 0,
        project: None,
        boundary: None,
    }
}

fn user(n: u64) -> Subject {
    Subject::User(principal_id(n))
}

/// Adds two organisations. The first holds folders 0, 2 and 3, and folder 1 is inside folder 0. Projects 0 to 2
/// are in the folder with the same number, and project 3 is in none.
fn add_scopes(world: &mut World) {
    for n in 0..2 {
        let name = format!("o{n}").parse().unwrap();
        world.put_organisation(organisation_id(n), Organisation { name });
    }
    let organisation = Node::Organisation(organisation_id(0));
    let put_folder = |world: &mut World, n: u64, parent| {
        let name = format!("f{n}").parse().unwrap();
        world.put_folder(folder_id(n), Folder { name, parent });
    };
    put_folder(world, 0, organisation);
    put_folder(world, 1, Node::Folder(folder_id(0)));
    put_folder(world, 2, organisation);
    put_folder(world, 3, organisation);
    for (n, folder) in [(0, Some(0)), (1, Some(1)), (2, Some(2)), (3, None)] {
        let project = Project {
            name: format!("p{n}").parse().unwrap(),
            organisation: organisation_id(0),
            folder: folder.map(folder_id),
        };
        world.put_project(project_id(n), project);
    }
}

fn add_principals(world: &mut World) {
    for n in [ANNA, BOB, CARL, OUTSIDER, DORA] {
        let mut principal = new_principal(PrincipalKind::User, n);
        principal.disabled = n == CARL;
        if n == BOB {
            principal.boundary = Some(Cap {
                role: Role::Viewer.into(),
                node: Node::Folder(folder_id(0)),
            });
        }
        world.put_principal(principal_id(n), principal);
    }
    let mut account = new_principal(PrincipalKind::ServiceAccount, PRIVILEGED_ACCOUNT);
    account.project = Some(project_id(0));
    world.put_principal(principal_id(PRIVILEGED_ACCOUNT), account);
}

fn add_roles(world: &mut World) {
    let is_delegated = |name: &str| {
        ["iam.group.", "iam.role.", "iam.user.", "iam.boundary."]
            .iter()
            .any(|prefix| name.starts_with(prefix))
    };
    let delegated_actions = ACTIONS
        .iter()
        .map(|action| action.name)
        .filter(|name| is_delegated(name))
        .collect();
    for (n, actions) in [
        (DELEGATE_ROLE, delegated_actions),
        (VM_READER_ROLE, BTreeSet::from(["vmc.vm.get"])),
        (ZONE_READER_ROLE, BTreeSet::from(["dns.zone.get"])),
        (
            CREATOR_ROLE,
            BTreeSet::from(["iam.binding.create", "iam.folder.create", "iam.project.create"]),
        ),
    ] {
        let name = format!("r{n}").parse().unwrap();
        world.put_role(
            role_id(n),
            CustomRole {
                application_actions: BTreeSet::new(),
                name,
                owner: Node::Root,
                actions,
            },
        );
    }
}

fn add_groups(world: &mut World) {
    let group = |n: u64, members| Group {
        name: format!("g{n}").parse().unwrap(),
        members,
    };
    world.put_group(group_id(INNER_GROUP), group(INNER_GROUP, Vec::new()));
    world.put_group(
        group_id(OPERATORS_GROUP),
        group(OPERATORS_GROUP, vec![Subject::Group(group_id(INNER_GROUP))]),
    );
    world.put_group(group_id(ANNAS_GROUP), group(ANNAS_GROUP, vec![user(ANNA)]));
}

/// An initial binding, without its ID.
struct Grant {
    subject: Subject,
    role: RoleRef,
    scope: Node,
    condition: Option<Condition>,
}

fn grant(subject: Subject, role: impl Into<RoleRef>, scope: Node) -> Grant {
    Grant {
        subject,
        role: role.into(),
        scope,
        condition: None,
    }
}

fn add_bindings(world: &mut World) {
    let organisation = Node::Organisation(organisation_id(0));
    let folder = |n: u64| Node::Folder(folder_id(n));
    let project = |n: u64| Node::Project(project_id(n));
    let custom_role = |n: u64| RoleRef::Custom(role_id(n));
    let privileged_account = Subject::ServiceAccount(principal_id(PRIVILEGED_ACCOUNT));
    let operators = Subject::Group(group_id(OPERATORS_GROUP));
    let recent_mfa = Condition {
        mfa_within_s: Some(60),
        ..Condition::default()
    };
    let grants = [
        grant(user(ANNA), custom_role(DELEGATE_ROLE), Node::Root),
        grant(user(ANNA), Role::Admin, folder(0)),
        grant(user(ANNA), Role::Viewer, organisation),
        Grant {
            condition: Some(recent_mfa),
            ..grant(user(ANNA), Role::Operator, folder(2))
        },
        grant(user(ANNA), custom_role(VM_READER_ROLE), project(3)),
        grant(user(BOB), Role::Admin, Node::Root),
        grant(user(CARL), Role::Admin, organisation),
        grant(user(OUTSIDER), Role::Admin, Node::Root),
        grant(privileged_account, Role::Admin, organisation),
        grant(operators, Role::Operator, Node::Root),
        // Anna may create things in folder 3, which Dora administers and which has no deny policy of its
        // own.
        grant(user(ANNA), custom_role(CREATOR_ROLE), folder(3)),
        grant(user(DORA), Role::Admin, folder(3)),
        // Moving a project into folder 1 brings the project under this binding.
        grant(user(BOB), Role::Admin, folder(1)),
    ];
    for (n, granted) in (FIRST_POLICY_NUMBER..).zip(grants) {
        world.put_binding(Binding {
            id: binding_id(n),
            subject: granted.subject,
            role: granted.role,
            node: granted.scope,
            condition: granted.condition,
        });
    }
}

fn add_denies(world: &mut World) {
    let organisation = Node::Organisation(organisation_id(0));
    let annas_folder = Node::Folder(folder_id(0));
    let deny_everyone = |index: u64, action: &str, node: Node| Deny {
        id: deny_id(FIRST_POLICY_NUMBER + index),
        node,
        actions: vec![action.to_owned()],
        subjects: Vec::new(),
        except: Vec::new(),
        unless: None,
    };
    world.put_deny(deny_everyone(0, "vmc.vm.delete", annas_folder));
    world.put_deny(Deny {
        subjects: vec![Subject::Group(group_id(ANNAS_GROUP))],
        ..deny_everyone(1, "vmc.vm.console", organisation)
    });
    world.put_deny(Deny {
        except: vec![Subject::Group(group_id(INNER_GROUP))],
        ..deny_everyone(2, "dns.record.create", organisation)
    });
}

/// The escalation check that a walk leaves out, to prove that the walk would notice a missing check.
#[derive(Clone, Copy, PartialEq, Eq)]
enum DisabledCheck {
    Nothing,
    /// The check of every change of this variant.
    ChangeKind(Discriminant<Change>),
    /// The check of changes that re-enable a disabled principal.
    Reenabling,
    /// The check for obtaining a service account's secret.
    AccountSecret,
}

impl DisabledCheck {
    /// Returns whether `change` bypasses `check_no_escalation`.
    fn exempts(self, world: &World, change: &Change) -> bool {
        match self {
            Self::ChangeKind(kind) => discriminant(change) == kind,
            Self::Reenabling => reenables_principal(world, change),
            Self::Nothing | Self::AccountSecret => false,
        }
    }
}

fn reenables_principal(world: &World, change: &Change) -> bool {
    let Change::PutPrincipal(id, new) = change else {
        return false;
    };
    world
        .principal(*id)
        .is_some_and(|old| old.disabled && !new.disabled)
}

struct Walk {
    world: World,
    rng: Rng,
    /// The colluding principals: the administrator, the other users on the team, and every service account
    /// whose secret they have obtained.
    team: BTreeSet<Subject>,
    /// The team's initial permissions, by scope and index into `contexts`.
    baseline: BTreeMap<(Node, usize), BTreeSet<&'static str>>,
    /// The highest number given to a record so far.
    last_number: u64,
    accepted_steps: u64,
}

impl Walk {
    /// Builds the initial world and records the team's baseline in every scope.
    fn new(seed: u64) -> Self {
        let mut world = World::new();
        add_scopes(&mut world);
        add_principals(&mut world);
        add_roles(&mut world);
        add_groups(&mut world);
        add_bindings(&mut world);
        add_denies(&mut world);

        let team = [ANNA, BOB, CARL, DORA].map(user).into();
        let mut walk = Self {
            world,
            rng: Rng::new(seed),
            team,
            baseline: BTreeMap::new(),
            last_number: MAX_INITIAL_NUMBER,
            accepted_steps: 0,
        };
        let nodes: Vec<Node> = walk.world.nodes().collect();
        for node in nodes {
            walk.record_baseline(node);
        }
        walk
    }

    fn is_allowed(&self, subject: &Subject, action: &str, node: Node, context: Context) -> bool {
        decide(
            &self.world,
            &AuthzRequest::new(subject, action, &node.as_resource(), context),
        )
        .allowed
    }

    fn record_baseline(&mut self, node: Node) {
        for (context_index, context) in contexts().into_iter().enumerate() {
            let is_held_by_team = |action: &str| {
                self.team
                    .iter()
                    .any(|member| self.is_allowed(member, action, node, context))
            };
            let held: BTreeSet<&'static str> = ACTIONS
                .iter()
                .map(|action| action.name)
                .filter(|action| is_held_by_team(action))
                .collect();
            self.baseline.insert((node, context_index), held);
        }
    }

    fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    fn random_scope(&mut self) -> Node {
        let candidates: Vec<Node> = self.world.nodes().collect();
        *self.rng.pick(&candidates)
    }

    /// Picks a team member half of the time, and otherwise any principal or group.
    fn random_subject(&mut self) -> Subject {
        if self.rng.chance(50) {
            return self.random_team_member();
        }
        let mut candidates: Vec<Subject> = self
            .world
            .principals()
            .map(|(id, principal)| world::subject_of(principal, id))
            .chain(self.world.groups().map(|(id, _)| Subject::Group(id)))
            .collect();
        // Sort the subjects, because hash map order differs between runs and would break reproducibility.
        candidates.sort();
        self.rng.pick(&candidates).clone()
    }

    fn random_team_member(&mut self) -> Subject {
        let team: Vec<Subject> = self.team.iter().cloned().collect();
        self.rng.pick(&team).clone()
    }

    fn random_role(&mut self) -> RoleRef {
        let candidates: Vec<_> = self.world.roles().map(|(id, _)| id).collect();
        if self.rng.chance(50) {
            RoleRef::Custom(*self.rng.pick(&candidates))
        } else {
            RoleRef::BuiltIn(*self.rng.pick(&Role::ALL))
        }
    }

    /// Generates a change of any kind. A kind whose arm matches more numbers is more likely.
    fn random_change(&mut self) -> Change {
        match self.rng.below(14) {
            0..3 => {
                let n = self.next_number();
                Change::PutBinding(Binding {
                    id: binding_id(n),
                    subject: self.random_subject(),
                    role: self.random_role(),
                    node: self.random_scope(),
                    condition: self.rng.chance(30).then(|| random::condition(&mut self.rng)),
                })
            }
            3 => {
                let candidates: Vec<_> = self.world.bindings().map(|binding| binding.id).collect();
                Change::RemoveBinding(*self.rng.pick(&candidates))
            }
            4 | 5 => self.random_group_change(),
            6 => self.random_role_change(),
            7 | 8 => self.random_principal_change(),
            9 => self.random_folder_change(),
            10 | 11 => self.random_project_change(),
            12 => {
                // `random::deny` knows nothing of this world, so its ID and scope are replaced.
                let placeholder_number = 0;
                let mut deny = random::deny(&mut self.rng, placeholder_number);
                deny.id = deny_id(self.next_number());
                deny.node = self.random_scope();
                Change::PutDeny(deny)
            }
            _ => {
                let candidates: Vec<_> = self.world.denies().map(|deny| deny.id).collect();
                Change::RemoveDeny(*self.rng.pick(&candidates))
            }
        }
    }

    /// Moves or creates a folder.
    fn random_folder_change(&mut self) -> Change {
        let candidates: Vec<_> = self
            .world
            .folders()
            .map(|(id, folder)| (id, folder.name.clone()))
            .collect();
        let (mut id, mut name) = self.rng.pick(&candidates).clone();
        let creates_new_folder = candidates.len() < MAX_FOLDERS && self.rng.chance(20);
        if creates_new_folder {
            let n = self.next_number();
            id = folder_id(n);
            name = format!("f{n}").parse().unwrap();
        }
        Change::PutFolder(
            id,
            Folder {
                name,
                parent: self.random_scope(),
            },
        )
    }

    /// Moves or creates a project.
    fn random_project_change(&mut self) -> Change {
        let candidates: Vec<_> = self
            .world
            .projects()
            .map(|(id, project)| (id, project.name.clone()))
            .collect();
        let (mut id, mut name) = self.rng.pick(&candidates).clone();
        let creates_new_project = candidates.len() < MAX_PROJECTS && self.rng.chance(20);
        if creates_new_project {
            let n = self.next_number();
            id = project_id(n);
            name = format!("p{n}").parse().unwrap();
        }
        let folders: Vec<_> = self.world.folders().map(|(id, _)| id).collect();
        let folder = self.rng.chance(80).then(|| *self.rng.pick(&folders));
        // A project in a folder belongs to the folder's organisation. Any other project gets a random one.
        let folder_organisation = folder.and_then(|id| self.organisation_of(Node::Folder(id)));
        let organisation = folder_organisation.unwrap_or_else(|| organisation_id(self.rng.below(2)));
        Change::PutProject(
            id,
            Project {
                name,
                organisation,
                folder,
            },
        )
    }

    fn organisation_of(&self, scope: Node) -> Option<hearth_types::OrganisationId> {
        let scope_and_ancestors = self.world.chain(scope)?;
        scope_and_ancestors.into_iter().find_map(|node| match node {
            Node::Organisation(id) => Some(id),
            _ => None,
        })
    }

    /// Creates, removes or empties a group, or adds a member to it.
    fn random_group_change(&mut self) -> Change {
        let mut candidates: Vec<_> = self
            .world
            .groups()
            .map(|(id, group)| (id, group.clone()))
            .collect();
        candidates.sort_by_key(|(id, _)| *id);
        if candidates.is_empty() || self.rng.chance(10) {
            let n = self.next_number();
            let name = format!("g{n}").parse().unwrap();
            let members = vec![self.random_subject()];
            return Change::PutGroup(group_id(n), Group { name, members });
        }
        let (id, mut group) = self.rng.pick(&candidates).clone();
        match self.rng.below(5) {
            0 => return Change::RemoveGroup(id),
            1 => group.members.clear(),
            _ => {
                group.members.push(self.random_subject());
                group.members.dedup();
            }
        }
        Change::PutGroup(id, group)
    }

    /// Creates a custom role, or adds an action to a role, or removes an action from it.
    fn random_role_change(&mut self) -> Change {
        let candidates: Vec<_> = self.world.roles().map(|(id, role)| (id, role.clone())).collect();
        let (mut id, mut role) = self.rng.pick(&candidates).clone();
        if candidates.len() < MAX_ROLES && self.rng.chance(20) {
            let n = self.next_number();
            id = role_id(n);
            role = random::custom_role(&mut self.rng, n);
        } else if self.rng.chance(70) {
            role.actions.insert(self.rng.pick(ACTIONS).name);
        } else {
            let granted: Vec<_> = role.actions.iter().copied().collect();
            if granted.len() > 1 {
                role.actions.remove(self.rng.pick(&granted));
            }
        }
        Change::PutRole(id, role)
    }

    /// Creates a service account, or disables, enables or removes a principal, or changes its boundary.
    fn random_principal_change(&mut self) -> Change {
        let mut candidates: Vec<_> = self
            .world
            .principals()
            .map(|(id, principal)| (id, principal.clone()))
            .collect();
        candidates.sort_by_key(|(id, _)| *id);
        if candidates.len() < MAX_PRINCIPALS && self.rng.chance(20) {
            let n = self.next_number();
            let mut account = new_principal(PrincipalKind::ServiceAccount, n);
            let projects: Vec<_> = self.world.projects().map(|(id, _)| id).collect();
            account.project = Some(*self.rng.pick(&projects));
            return Change::PutPrincipal(principal_id(n), account);
        }
        let (id, mut principal) = self.rng.pick(&candidates).clone();
        match self.rng.below(4) {
            0 => principal.disabled = !principal.disabled,
            1 => principal.boundary = None,
            2 => {
                principal.boundary = Some(Cap {
                    role: self.random_role(),
                    node: self.random_scope(),
                })
            }
            _ => return Change::RemovePrincipal(id),
        }
        Change::PutPrincipal(id, principal)
    }

    /// Returns whether the change keeps the entity graph valid and leaves the team's users in place.
    fn is_valid(&self, change: &Change) -> bool {
        match change {
            Change::PutGroup(id, group) => self.world.check_group(*id, group).is_ok(),
            Change::PutFolder(id, folder) => self.world.check_folder(*id, folder).is_ok(),
            Change::RemovePrincipal(id) => !self.team.contains(&Subject::User(*id)),
            _ => true,
        }
    }

    /// Picks the team member who attempts a step, with a bias towards Anna, and the context of the request.
    fn random_caller(&mut self) -> (Subject, Context) {
        let member = self.random_team_member();
        let subject = if self.rng.chance(50) { user(ANNA) } else { member };
        let mut context = *self.rng.pick(&contexts());
        if self.rng.chance(5) {
            let role = self.random_role();
            let node = self.random_scope();
            context.cap = Some(Cap { role, node });
        }
        (subject, context)
    }

    /// Attempts one random step as a team member: either obtaining a secret or making a change.
    fn try_step(&mut self, disabled_check: DisabledCheck) {
        let (subject, context) = self.random_caller();
        if self.rng.chance(7) {
            self.try_obtain_secret(&subject, context, disabled_check);
            return;
        }
        let change = self.random_change();
        if !self.is_valid(&change) {
            return;
        }

        // The caller needs the permissions for the operation itself, and must then pass the escalation check.
        let required = permissions_for_change(&self.world, &change);
        let is_permitted = required
            .iter()
            .all(|(action, node)| self.is_allowed(&subject, action, *node, context));
        if !is_permitted {
            return;
        }
        let caller = ChangeRequester {
            subject: &subject,
            context,
        };
        let is_checked = !disabled_check.exempts(&self.world, &change);
        if is_checked && check_no_escalation(&self.world, &caller, &change).is_err() {
            return;
        }

        self.inherit_baseline(&change);
        self.world.apply(&change);
        self.accepted_steps += 1;
    }

    /// If `change` is about to create a folder or project, gives the new scope the baseline of its parent.
    fn inherit_baseline(&mut self, change: &Change) {
        let (new_scope, parent) = match change {
            Change::PutFolder(id, folder) if self.world.folder(*id).is_none() => {
                (Node::Folder(*id), folder.parent)
            }
            Change::PutProject(id, project) if self.world.project(*id).is_none() => {
                let parent = project
                    .folder
                    .map_or(Node::Organisation(project.organisation), Node::Folder);
                (Node::Project(*id), parent)
            }
            _ => return,
        };
        for context_index in 0..contexts().len() {
            let held = self.baseline[&(parent, context_index)].clone();
            self.baseline.insert((new_scope, context_index), held);
        }
    }

    /// Tries to obtain the secret of a random service account. On success, the account joins the team.
    fn try_obtain_secret(&mut self, subject: &Subject, context: Context, disabled_check: DisabledCheck) {
        // Only service accounts belong to a project.
        let mut accounts = Vec::new();
        for (id, principal) in self.world.principals() {
            if let Some(project) = principal.project {
                accounts.push((id, project));
            }
        }
        accounts.sort();
        if accounts.is_empty() {
            return;
        }
        let (id, project) = *self.rng.pick(&accounts);
        let account = Subject::ServiceAccount(id);
        let caller = ChangeRequester { subject, context };
        if !self.is_allowed(
            subject,
            "iam.serviceaccount.update",
            Node::Project(project),
            context,
        ) {
            return;
        }
        if disabled_check == DisabledCheck::AccountSecret
            || require_permissions_of(&self.world, &caller, &account).is_ok()
        {
            self.team.insert(account);
            self.accepted_steps += 1;
        }
    }

    /// Samples random decisions and describes the first one that allows more than the baseline.
    fn find_escalation(&mut self, samples: u64) -> Option<String> {
        let nodes: Vec<Node> = self.world.nodes().collect();
        let contexts = contexts();
        for _ in 0..samples {
            let subject = self.random_team_member();
            let node = *self.rng.pick(&nodes);
            let context_index = usize::try_from(self.rng.below(contexts.len() as u64)).unwrap();
            // An action in the baseline cannot be an escalation, so do not spend a sample on it.
            let baseline = &self.baseline[&(node, context_index)];
            let outside_baseline: Vec<&'static str> = ACTIONS
                .iter()
                .map(|action| action.name)
                .filter(|action| !baseline.contains(action))
                .collect();
            if outside_baseline.is_empty() {
                continue;
            }
            let action = *self.rng.pick(&outside_baseline);
            if self.is_allowed(&subject, action, node, contexts[context_index]) {
                return Some(format!(
                    "{subject} gained {action} on {node} in context {context_index}"
                ));
            }
        }
        None
    }
}

/// The number of steps within which the walk must exploit a disabled check.
const DEFECT_STEPS: u64 = 5_000;
/// An arbitrary seed. It is fixed so that finding the escalations does not depend on chance.
const DEFECT_SEED: u64 = 1 << 40;
const STEPS_PER_WALK: u64 = 250;
const SAMPLES_PER_ACCEPTED_STEP: u64 = 20;
const SAMPLES_AFTER_WALK: u64 = 400;

struct WalksOutcome {
    /// The accepted steps of all walks that ended without an escalation.
    accepted: u64,
    /// A description of the first escalation that was found.
    escalation: Option<String>,
}

/// Runs walks until `steps` steps have been attempted or an escalation is found.
fn run_walks(steps: u64, seed: u64, disabled_check: DisabledCheck) -> WalksOutcome {
    let mut attempted = 0;
    let mut accepted = 0;
    let mut walk_seed = seed;
    while attempted < steps {
        walk_seed += 1;
        let mut walk = Walk::new(walk_seed);
        for _ in 0..STEPS_PER_WALK.min(steps) {
            let accepted_before = walk.accepted_steps;
            walk.try_step(disabled_check);
            attempted += 1;
            // A refused step changes nothing, so there is nothing new to sample.
            let was_accepted = walk.accepted_steps > accepted_before;
            if was_accepted && let Some(escalation) = walk.find_escalation(SAMPLES_PER_ACCEPTED_STEP) {
                return WalksOutcome {
                    accepted,
                    escalation: Some(format!("seed {walk_seed}, step {attempted}: {escalation}")),
                };
            }
        }
        if let Some(escalation) = walk.find_escalation(SAMPLES_AFTER_WALK) {
            return WalksOutcome {
                accepted,
                escalation: Some(format!("seed {walk_seed}, at the end: {escalation}")),
            };
        }
        accepted += walk.accepted_steps;
    }
    WalksOutcome {
        accepted,
        escalation: None,
    }
}

#[test]
fn a_limited_administrator_gains_nothing() {
    // The smaller size applies to a normal run, and the larger one to a full run.
    let steps = test_env::size(500, 100_000);
    let started_at = std::time::Instant::now();
    // The `SEED` environment variable overrides the default of 1. Each walk takes the next seed, so the shift
    // keeps runs with different `SEED`s from sharing walks.
    let seed = super::seed(1) << 32;
    let WalksOutcome { accepted, escalation } = run_walks(steps, seed, DisabledCheck::Nothing);
    println!(
        "{steps} steps, {accepted} accepted, in {:?}",
        started_at.elapsed()
    );
    assert!(escalation.is_none(), "{}", escalation.unwrap());
    // The result means little unless more than 5 % of the steps were accepted.
    assert!(
        accepted > steps / 20,
        "only {accepted} of {steps} steps were accepted"
    );
}

/// Returns a sample of each kind of change whose check the next test disables. Only the enum variant matters.
fn one_change_of_each_kind() -> [Change; 7] {
    let name = || "x".parse().unwrap();
    let principal = || new_principal(PrincipalKind::User, 0);
    let project = || Project {
        name: name(),
        organisation: organisation_id(0),
        folder: None,
    };
    [
        Change::PutBinding(Binding {
            id: binding_id(0),
            subject: user(0),
            role: Role::Viewer.into(),
            node: Node::Root,
            condition: None,
        }),
        Change::PutGroup(
            group_id(0),
            Group {
                name: name(),
                members: Vec::new(),
            },
        ),
        Change::RemoveGroup(group_id(0)),
        Change::PutRole(
            role_id(0),
            CustomRole {
                application_actions: BTreeSet::new(),
                name: name(),
                owner: Node::Root,
                actions: BTreeSet::new(),
            },
        ),
        Change::PutFolder(
            folder_id(0),
            Folder {
                name: name(),
                parent: Node::Root,
            },
        ),
        Change::PutProject(project_id(0), project()),
        Change::PutPrincipal(principal_id(0), principal()),
    ]
}

/// Disables the escalation check for one kind of change at a time, and checks that the walk finds an
/// escalation.
#[test]
fn walk_detects_each_disabled_escalation_check() {
    if test_env::requires_full("the walk against planted defects") {
        return;
    }
    let escalation_without = |check: DisabledCheck| run_walks(DEFECT_STEPS, DEFECT_SEED, check).escalation;
    for sample in one_change_of_each_kind() {
        let started_at = std::time::Instant::now();
        let escalation = escalation_without(DisabledCheck::ChangeKind(discriminant(&sample)));
        println!("{:?}: {escalation:?}", started_at.elapsed());
        assert!(
            escalation.is_some(),
            "no escalation found with the check disabled: {sample:?}"
        );
    }

    // Leaving all `PutPrincipal` changes unchecked above also lets a boundary be lifted, which may be the
    // escalation that was found. Re-enabling a principal is therefore tested on its own.
    let escalation = escalation_without(DisabledCheck::Reenabling);
    assert!(
        escalation.is_some(),
        "no escalation found by re-enabling a principal"
    );

    // Check all changes, but hand out the secrets of service accounts unchecked.
    let escalation = escalation_without(DisabledCheck::AccountSecret);
    assert!(
        escalation.is_some(),
        "no escalation found through an account's secret"
    );
}
