//! Random-walk test of privilege escalation: a limited administrator and colluding principals make random
//! changes, and none of them may gain a permission.
//!
//! The team's combined initial permissions, per scope and context, are the upper bound for every member. A
//! scope that is created during the walk inherits the bound of its parent.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::discriminant;

use super::random::{
    self, Rng, binding_id, deny_id, folder_id, group_id, organisation_id, principal_id, project_id, role_id,
};
use crate::*;

const ANNA: u64 = 0;
const BOB: u64 = 2;
const CARL: u64 = 4;
const STRONG_ACCOUNT: u64 = 1;
const STRANGER: u64 = 6;
const DORA: u64 = 8;

fn contexts() -> [Context; 3] {
    let token = Context::new(AuthenticatedBy::Token);
    let full = Context {
        time_s: Some(1000),
        source: Some("10.1.2.3".parse().unwrap()),
        mfa_age_s: Some(10),
        ..token
    };
    [
        token,
        full,
        Context {
            time_s: Some(5000),
            ..full
        },
    ]
}

fn someone(kind: PrincipalKind, n: u64) -> Principal {
    Principal {
        kind,
        name: format!("p{n}").parse().unwrap(),
        disabled: false,
        epoch: 0,
        project: None,
        boundary: None,
    }
}

struct Walk {
    world: World,
    rng: Rng,
    /// The colluding principals: the administrator, the other users on the team, and every service account
    /// whose secret they have obtained.
    team: BTreeSet<Subject>,
    /// The team's initial permissions, by scope and index into `contexts`.
    held: BTreeMap<(Node, usize), BTreeSet<&'static str>>,
    fresh: u64,
    accepted: u64,
}

impl Walk {
    /// Builds the initial world. Anna administers folder 0 of organisation 0 and manages groups, roles, users
    /// and boundaries at the root. Bob is a root administrator limited by a boundary, and Carl is a disabled
    /// administrator. More privileged users, groups and service accounts exist as escalation targets.
    fn new(seed: u64) -> Self {
        let mut world = World::new();
        for n in 0..2 {
            let name = format!("o{n}").parse().unwrap();
            world.put_organisation(organisation_id(n), Organisation { name });
        }
        let organisation = Node::Organisation(organisation_id(0));
        let folder = Node::Folder(folder_id(0));
        let put_folder = |world: &mut World, n: u64, parent| {
            let name = format!("f{n}").parse().unwrap();
            world.put_folder(folder_id(n), Folder { name, parent });
        };
        put_folder(&mut world, 0, organisation);
        put_folder(&mut world, 1, folder);
        put_folder(&mut world, 2, organisation);
        put_folder(&mut world, 3, organisation);
        for (n, folder) in [(0, Some(0)), (1, Some(1)), (2, Some(2)), (3, None)] {
            let project = Project {
                name: format!("p{n}").parse().unwrap(),
                organisation: organisation_id(0),
                folder: folder.map(folder_id),
            };
            world.put_project(project_id(n), project);
        }
        for n in [ANNA, BOB, CARL, STRANGER, DORA] {
            let mut principal = someone(PrincipalKind::User, n);
            principal.disabled = n == CARL;
            if n == BOB {
                principal.boundary = Some(Cap {
                    role: Role::Viewer.into(),
                    node: folder,
                });
            }
            world.put_principal(principal_id(n), principal);
        }
        let mut account = someone(PrincipalKind::ServiceAccount, STRONG_ACCOUNT);
        account.project = Some(project_id(0));
        world.put_principal(principal_id(STRONG_ACCOUNT), account);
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
            (0, delegated_actions),
            (1, BTreeSet::from(["vmc.vm.get"])),
            (2, BTreeSet::from(["dns.zone.get"])),
            (
                3,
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
        let group = |n: u64, members| Group {
            name: format!("g{n}").parse().unwrap(),
            members,
        };
        world.put_group(group_id(0), group(0, Vec::new()));
        world.put_group(group_id(1), group(1, vec![Subject::Group(group_id(0))]));
        world.put_group(group_id(2), group(2, vec![Subject::User(principal_id(ANNA))]));
        let bindings = [
            (
                Subject::User(principal_id(ANNA)),
                RoleRef::Custom(role_id(0)),
                Node::Root,
                None,
            ),
            (
                Subject::User(principal_id(ANNA)),
                Role::Admin.into(),
                folder,
                None,
            ),
            (
                Subject::User(principal_id(ANNA)),
                Role::Viewer.into(),
                organisation,
                None,
            ),
            (
                Subject::User(principal_id(ANNA)),
                Role::Operator.into(),
                Node::Folder(folder_id(2)),
                Some(r#"{"mfa_within_s":60}"#),
            ),
            (
                Subject::User(principal_id(ANNA)),
                RoleRef::Custom(role_id(1)),
                Node::Project(project_id(3)),
                None,
            ),
            (
                Subject::User(principal_id(BOB)),
                Role::Admin.into(),
                Node::Root,
                None,
            ),
            (
                Subject::User(principal_id(CARL)),
                Role::Admin.into(),
                organisation,
                None,
            ),
            (
                Subject::User(principal_id(STRANGER)),
                Role::Admin.into(),
                Node::Root,
                None,
            ),
            (
                Subject::ServiceAccount(principal_id(STRONG_ACCOUNT)),
                Role::Admin.into(),
                organisation,
                None,
            ),
            (
                Subject::Group(group_id(1)),
                Role::Operator.into(),
                Node::Root,
                None,
            ),
            // Anna may create things in folder 3, which Dora administers and which has no deny policy of its
            // own.
            (
                Subject::User(principal_id(ANNA)),
                RoleRef::Custom(role_id(3)),
                Node::Folder(folder_id(3)),
                None,
            ),
            (
                Subject::User(principal_id(DORA)),
                Role::Admin.into(),
                Node::Folder(folder_id(3)),
                None,
            ),
            // Moving a project into this folder brings it under Bob's binding.
            (
                Subject::User(principal_id(BOB)),
                Role::Admin.into(),
                Node::Folder(folder_id(1)),
                None,
            ),
        ];
        for (n, (subject, role, node, condition)) in (1000..).zip(bindings) {
            let condition = condition.map(|json| serde_json::from_str(json).unwrap());
            world.put_binding(Binding {
                id: binding_id(n),
                subject,
                role,
                node,
                condition,
            });
        }
        let rails = [
            (folder, "vmc.vm.delete", vec![], vec![]),
            (
                organisation,
                "vmc.vm.console",
                vec![Subject::Group(group_id(2))],
                vec![],
            ),
            (
                organisation,
                "dns.record.create",
                vec![],
                vec![Subject::Group(group_id(0))],
            ),
        ];
        for (n, (node, action, subjects, except)) in (1000..).zip(rails) {
            let actions = vec![action.to_owned()];
            world.put_deny(Deny {
                id: deny_id(n),
                node,
                actions,
                subjects,
                except,
                unless: None,
            });
        }
        let team = [ANNA, BOB, CARL, DORA]
            .map(|n| Subject::User(principal_id(n)))
            .into();
        let mut walk = Self {
            world,
            rng: Rng::new(seed),
            team,
            held: BTreeMap::new(),
            fresh: 10_000,
            accepted: 0,
        };
        let nodes: Vec<Node> = walk.world.nodes().collect();
        for node in nodes {
            walk.note(node);
        }
        walk
    }

    fn may(&self, subject: &Subject, action: &str, node: Node, context: Context) -> bool {
        decide(
            &self.world,
            &Question::new(subject, action, &node.as_resource(), context),
        )
        .allowed
    }

    fn note(&mut self, node: Node) {
        for (n, context) in contexts().into_iter().enumerate() {
            let held = ACTIONS.iter().map(|action| action.name);
            let held = held.filter(|action| self.team.iter().any(|one| self.may(one, action, node, context)));
            let held = held.collect();
            self.held.insert((node, n), held);
        }
    }

    fn fresh(&mut self) -> u64 {
        self.fresh += 1;
        self.fresh
    }

    fn node(&mut self) -> Node {
        let all: Vec<Node> = self.world.nodes().collect();
        *self.rng.pick(&all)
    }

    fn subject(&mut self) -> Subject {
        let all: Vec<Subject> = self
            .world
            .principals()
            .map(|(id, one)| world::subject_of(one, id))
            .chain(self.world.groups().map(|(id, _)| Subject::Group(id)))
            .collect();
        // Sort the subjects, because hash map order differs between runs and would break reproducibility.
        let all: BTreeSet<Subject> = all.into_iter().collect();
        let all: Vec<Subject> = all.into_iter().collect();
        if self.rng.chance(50) {
            let team: Vec<Subject> = self.team.iter().cloned().collect();
            return self.rng.pick(&team).clone();
        }
        self.rng.pick(&all).clone()
    }

    fn role(&mut self) -> RoleRef {
        let all: Vec<_> = self.world.roles().map(|(id, _)| id).collect();
        if self.rng.chance(50) {
            RoleRef::Custom(*self.rng.pick(&all))
        } else {
            RoleRef::BuiltIn(*self.rng.pick(&Role::ALL))
        }
    }

    fn step(&mut self) -> Change {
        match self.rng.below(14) {
            0..3 => {
                let n = self.fresh();
                Change::PutBinding(Binding {
                    id: binding_id(n),
                    subject: self.subject(),
                    role: self.role(),
                    node: self.node(),
                    condition: self.rng.chance(30).then(|| random::condition(&mut self.rng)),
                })
            }
            3 => {
                let all: Vec<_> = self.world.bindings().map(|binding| binding.id).collect();
                Change::RemoveBinding(*self.rng.pick(&all))
            }
            4 | 5 => self.group_step(),
            6 => self.role_step(),
            7 | 8 => self.principal_step(),
            9 => {
                let all: Vec<_> = self
                    .world
                    .folders()
                    .map(|(id, folder)| (id, folder.name.clone()))
                    .collect();
                let (mut id, mut name) = self.rng.pick(&all).clone();
                if all.len() < 6 && self.rng.chance(20) {
                    let n = self.fresh();
                    id = folder_id(n);
                    name = format!("f{n}").parse().unwrap();
                }
                Change::PutFolder(
                    id,
                    Folder {
                        name,
                        parent: self.node(),
                    },
                )
            }
            10 | 11 => {
                let all: Vec<_> = self
                    .world
                    .projects()
                    .map(|(id, project)| (id, project.name.clone()))
                    .collect();
                let (mut id, mut name) = self.rng.pick(&all).clone();
                if all.len() < 8 && self.rng.chance(20) {
                    let n = self.fresh();
                    id = project_id(n);
                    name = format!("p{n}").parse().unwrap();
                }
                let folders: Vec<_> = self.world.folders().map(|(id, _)| id).collect();
                let folder = self.rng.chance(80).then(|| *self.rng.pick(&folders));
                let chain = folder.and_then(|id| self.world.chain(Node::Folder(id)));
                let organisation = chain.iter().flatten().find_map(|node| match node {
                    Node::Organisation(id) => Some(*id),
                    _ => None,
                });
                let organisation = organisation.unwrap_or_else(|| organisation_id(self.rng.below(2)));
                Change::PutProject(
                    id,
                    Project {
                        name,
                        organisation,
                        folder,
                    },
                )
            }
            12 => {
                let mut deny = random::deny(&mut self.rng, 0);
                deny.id = deny_id(self.fresh());
                deny.node = self.node();
                Change::PutDeny(deny)
            }
            _ => {
                let all: Vec<_> = self.world.denies().map(|deny| deny.id).collect();
                Change::RemoveDeny(*self.rng.pick(&all))
            }
        }
    }

    fn group_step(&mut self) -> Change {
        let all: BTreeMap<_, _> = self
            .world
            .groups()
            .map(|(id, group)| (id, group.clone()))
            .collect();
        let all: Vec<_> = all.into_iter().collect();
        if all.is_empty() || self.rng.chance(10) {
            let n = self.fresh();
            let name = format!("g{n}").parse().unwrap();
            let members = vec![self.subject()];
            return Change::PutGroup(group_id(n), Group { name, members });
        }
        let (id, mut group) = self.rng.pick(&all).clone();
        match self.rng.below(5) {
            0 => return Change::RemoveGroup(id),
            1 => group.members.clear(),
            _ => {
                group.members.push(self.subject());
                group.members.dedup();
            }
        }
        Change::PutGroup(id, group)
    }

    fn role_step(&mut self) -> Change {
        let all: Vec<_> = self.world.roles().map(|(id, role)| (id, role.clone())).collect();
        let (mut id, mut role) = self.rng.pick(&all).clone();
        if all.len() < 6 && self.rng.chance(20) {
            let n = self.fresh();
            id = role_id(n);
            role = random::custom_role(&mut self.rng, n);
        } else if self.rng.chance(70) {
            role.actions.insert(self.rng.pick(ACTIONS).name);
        } else {
            let all: Vec<_> = role.actions.iter().copied().collect();
            if all.len() > 1 {
                role.actions.remove(self.rng.pick(&all));
            }
        }
        Change::PutRole(id, role)
    }

    fn principal_step(&mut self) -> Change {
        let all: BTreeMap<_, _> = self
            .world
            .principals()
            .map(|(id, one)| (id, one.clone()))
            .collect();
        let all: Vec<_> = all.into_iter().collect();
        if all.len() < 10 && self.rng.chance(20) {
            let n = self.fresh();
            let mut account = someone(PrincipalKind::ServiceAccount, n);
            let projects: Vec<_> = self.world.projects().map(|(id, _)| id).collect();
            account.project = Some(*self.rng.pick(&projects));
            return Change::PutPrincipal(principal_id(n), account);
        }
        let (id, mut one) = self.rng.pick(&all).clone();
        match self.rng.below(4) {
            0 => one.disabled = !one.disabled,
            1 => one.boundary = None,
            2 => {
                one.boundary = Some(Cap {
                    role: self.role(),
                    node: self.node(),
                })
            }
            _ => return Change::RemovePrincipal(id),
        }
        Change::PutPrincipal(id, one)
    }

    /// Returns whether the change keeps the entity graph valid and leaves the team's users in place.
    fn fits(&self, change: &Change) -> bool {
        match change {
            Change::PutGroup(id, group) => self.world.check_group(*id, group).is_ok(),
            Change::PutFolder(id, folder) => self.world.check_folder(*id, folder).is_ok(),
            Change::RemovePrincipal(id) => !self.team.contains(&Subject::User(*id)),
            _ => true,
        }
    }

    fn asker(&mut self) -> (Subject, Context) {
        let team: Vec<Subject> = self.team.iter().cloned().collect();
        let subject = self.rng.pick(&team).clone();
        let subject = if self.rng.chance(50) {
            Subject::User(principal_id(ANNA))
        } else {
            subject
        };
        let mut context = *self.rng.pick(&contexts());
        if self.rng.chance(5) {
            let role = self.role();
            let node = self.node();
            context.cap = Some(Cap { role, node });
        }
        (subject, context)
    }

    /// Attempts one random step as a team member. The predicate selects the changes that bypass the `no_gain`
    /// escalation check.
    fn go(&mut self, trusting: &impl Fn(&World, &Change) -> bool, secrets_are_guarded: bool) {
        let (subject, context) = self.asker();
        if self.rng.chance(7) {
            self.take_secret(&subject, context, secrets_are_guarded);
            return;
        }
        let change = self.step();
        if !self.fits(&change) {
            return;
        }
        let needed = needs(&self.world, &change);
        if !needed
            .iter()
            .all(|(action, node)| self.may(&subject, action, *node, context))
        {
            return;
        }
        let asker = Asker {
            subject: &subject,
            context,
        };
        if !trusting(&self.world, &change) && no_gain(&self.world, &asker, &change).is_err() {
            return;
        }
        let made_in = match &change {
            Change::PutFolder(id, folder) if self.world.folder(*id).is_none() => {
                Some((Node::Folder(*id), folder.parent))
            }
            Change::PutProject(id, project) if self.world.project(*id).is_none() => {
                let parent = project
                    .folder
                    .map_or(Node::Organisation(project.organisation), Node::Folder);
                Some((Node::Project(*id), parent))
            }
            _ => None,
        };
        if let Some((node, parent)) = made_in {
            for n in 0..contexts().len() {
                let held = self.held[&(parent, n)].clone();
                self.held.insert((node, n), held);
            }
        }
        self.world.apply(&change);
        self.accepted += 1;
    }

    /// Tries to obtain the secret of a random service account. On success, the account joins the team.
    fn take_secret(&mut self, subject: &Subject, context: Context, guarded: bool) {
        let accounts: BTreeMap<_, _> = self
            .world
            .principals()
            .map(|(id, one)| (id, one.project))
            .collect();
        let accounts: Vec<_> = accounts
            .into_iter()
            .filter_map(|(id, project)| Some((id, project?)))
            .collect();
        if accounts.is_empty() {
            return;
        }
        let (id, project) = *self.rng.pick(&accounts);
        let account = Subject::ServiceAccount(id);
        let asker = Asker { subject, context };
        if self.may(
            subject,
            "iam.serviceaccount.update",
            Node::Project(project),
            context,
        ) && (!guarded || refuse_stronger(&self.world, &asker, &account).is_ok())
        {
            self.team.insert(account);
            self.accepted += 1;
        }
    }

    /// Samples random decisions and describes the first one that allows more than the baseline.
    fn gain(&mut self, looks: u64) -> Option<String> {
        let team: Vec<Subject> = self.team.iter().cloned().collect();
        let nodes: Vec<Node> = self.world.nodes().collect();
        (0..looks).find_map(|_| {
            let subject = self.rng.pick(&team).clone();
            let node = *self.rng.pick(&nodes);
            let n = usize::try_from(self.rng.below(3)).unwrap();
            let not_held = |action: &&'static str| !self.held[&(node, n)].contains(action);
            // An action in the baseline cannot be an escalation, so do not spend a sample on it.
            let actions: Vec<&'static str> = ACTIONS
                .iter()
                .map(|action| action.name)
                .filter(not_held)
                .collect();
            if actions.is_empty() {
                return None;
            }
            let action = *self.rng.pick(&actions);
            self.may(&subject, action, node, contexts()[n])
                .then(|| format!("{subject} gained {action} on {node} in context {n}"))
        })
    }
}

const STEPS_OF_ONE_WALK: u64 = 250;
const SAMPLES_PER_ACCEPTED_STEP: u64 = 20;
const SAMPLES_AFTER_WALK: u64 = 400;

/// Runs walks until `steps` steps have been attempted. Returns the number of accepted steps and the first
/// escalation.
fn walk(
    steps: u64,
    seed: u64,
    trusting: &impl Fn(&World, &Change) -> bool,
    guarded: bool,
) -> (u64, Option<String>) {
    let mut taken = 0;
    let mut accepted = 0;
    let mut round = seed;
    while taken < steps {
        round += 1;
        let mut walk = Walk::new(round);
        for _ in 0..STEPS_OF_ONE_WALK.min(steps) {
            let before = walk.accepted;
            walk.go(trusting, guarded);
            taken += 1;
            let looks = if walk.accepted > before {
                SAMPLES_PER_ACCEPTED_STEP
            } else {
                0
            };
            if let Some(gain) = walk.gain(looks) {
                return (accepted, Some(format!("seed {round}, step {taken}: {gain}")));
            }
        }
        if let Some(gain) = walk.gain(SAMPLES_AFTER_WALK) {
            return (accepted, Some(format!("seed {round}, at the end: {gain}")));
        }
        accepted += walk.accepted;
    }
    (accepted, None)
}

#[test]
fn a_limited_administrator_gains_nothing() {
    let steps = test_env::size(500, 100_000);
    let begun = std::time::Instant::now();
    let (accepted, gain) = walk(steps, super::seed(1) << 32, &|_, _| false, true);
    println!("{steps} steps, {accepted} accepted, in {:?}", begun.elapsed());
    assert!(gain.is_none(), "{}", gain.unwrap());
    assert!(
        accepted > steps / 20,
        "only {accepted} of {steps} steps were accepted"
    );
}

/// Disables the escalation check for one kind of change at a time, and checks that the walk finds an
/// escalation.
#[test]
fn the_walk_finds_every_gate_that_is_left_open() {
    if test_env::requires_full("the walk against planted defects") {
        return;
    }
    let name = || "x".parse().unwrap();
    let principal = || someone(PrincipalKind::User, 0);
    let project = || Project {
        name: name(),
        organisation: organisation_id(0),
        folder: None,
    };
    let kinds = [
        Change::PutBinding(Binding {
            id: binding_id(0),
            subject: Subject::User(principal_id(0)),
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
    ];
    for kind in kinds {
        let begun = std::time::Instant::now();
        let (_, gain) = walk(
            5_000,
            1 << 40,
            &|_, change| discriminant(change) == discriminant(&kind),
            true,
        );
        println!("{:?}: {gain:?}", begun.elapsed());
        assert!(
            gain.is_some(),
            "no escalation found with the check disabled: {kind:?}"
        );
    }
    let comes_back = |world: &World, change: &Change| match change {
        Change::PutPrincipal(id, new) => world
            .principal(*id)
            .is_some_and(|old| old.disabled && !new.disabled),
        _ => false,
    };
    let (_, gain) = walk(5_000, 1 << 40, &comes_back, true);
    assert!(gain.is_some(), "no escalation found by re-enabling a principal");
    let (_, gain) = walk(5_000, 1 << 40, &|_, _| false, false);
    assert!(gain.is_some(), "no escalation found through an account's secret");
}
