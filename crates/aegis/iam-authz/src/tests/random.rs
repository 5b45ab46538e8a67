//! Generators of random worlds, changes and requests. A `World` holds all authorization records.
//!
//! Records are numbered: a parameter `n` is a record's number, from which its ID and name are derived. There
//! are only a few numbers of each kind, so that records often refer to each other.

use std::collections::{BTreeMap, BTreeSet};

use hearth_types::{BindingId, DenyId, FolderId, OrganisationId, PrincipalId, ProjectId, RoleId};
use uuid::Uuid;

use crate::*;

// How many numbers each kind of record has.
pub(super) const PRINCIPALS: u64 = 6;
pub(super) const GROUPS: u64 = 6;
pub(super) const ORGANISATIONS: u64 = 2;
pub(super) const FOLDERS: u64 = 4;
pub(super) const PROJECTS: u64 = 5;
pub(super) const ROLES: u64 = 3;
pub(super) const BINDINGS: u64 = 18;
pub(super) const DENIES: u64 = 4;

/// The number of a binding or deny policy whose condition fails to evaluate. It is above `BINDINGS` and
/// `DENIES`, so that no generated change replaces or removes the record.
const FAILING_POLICY: u64 = 100;

/// A splitmix64 generator, whose sequence for a given seed never changes.
pub(super) struct Rng(u64);

impl Rng {
    pub(super) const fn new(seed: u64) -> Self {
        Self(seed)
    }

    pub(super) const fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    pub(super) const fn below(&mut self, end: u64) -> u64 {
        self.next() % end
    }

    /// Returns true with a probability of `percent` %.
    pub(super) const fn chance(&mut self, percent: u64) -> bool {
        self.below(100) < percent
    }

    pub(super) fn pick<'a, T>(&mut self, choices: &'a [T]) -> &'a T {
        &choices[usize::try_from(self.below(choices.len() as u64)).unwrap()]
    }
}

/// Returns the UUID of record `n`. `kind` is a different number for each kind of record.
const fn uuid(kind: u64, n: u64) -> Uuid {
    Uuid::from_u64_pair(kind, n)
}
pub(super) const fn principal_id(n: u64) -> PrincipalId {
    PrincipalId::from_uuid(uuid(1, n))
}
pub(super) const fn group_id(n: u64) -> PrincipalId {
    PrincipalId::from_uuid(uuid(2, n))
}
pub(super) const fn organisation_id(n: u64) -> OrganisationId {
    OrganisationId::from_uuid(uuid(3, n))
}
pub(super) const fn folder_id(n: u64) -> FolderId {
    FolderId::from_uuid(uuid(4, n))
}
pub(super) const fn project_id(n: u64) -> ProjectId {
    ProjectId::from_uuid(uuid(5, n))
}
pub(super) const fn role_id(n: u64) -> RoleId {
    RoleId::from_uuid(uuid(6, n))
}
pub(super) const fn binding_id(n: u64) -> BindingId {
    BindingId::from_uuid(uuid(7, n))
}
pub(super) const fn deny_id(n: u64) -> DenyId {
    DenyId::from_uuid(uuid(8, n))
}

/// Returns principal `n`: a user if `n` is even, otherwise a service account.
pub(super) fn principal_subject(n: u64) -> Subject {
    if n.is_multiple_of(2) {
        Subject::User(principal_id(n))
    } else {
        Subject::ServiceAccount(principal_id(n))
    }
}

/// Picks a user, a service account or, less often, a workload: a node's root shell or a service.
pub(super) fn caller(rng: &mut Rng) -> Subject {
    match rng.below(10) {
        0 => Subject::Workload("operator/root".to_owned()),
        1 => Subject::Workload("service/plasmavmc".to_owned()),
        _ => principal_subject(rng.below(PRINCIPALS)),
    }
}

pub(super) fn binding_subject(rng: &mut Rng) -> Subject {
    if rng.chance(55) {
        Subject::Group(group_id(rng.below(GROUPS)))
    } else {
        caller(rng)
    }
}

/// Picks a scope. Deeper levels of the hierarchy are more likely.
pub(super) fn scope(rng: &mut Rng) -> Node {
    match rng.below(9) {
        0 => Node::Root,
        1 | 2 => Node::Organisation(organisation_id(rng.below(ORGANISATIONS))),
        3 | 4 => Node::Folder(folder_id(rng.below(FOLDERS))),
        _ => Node::Project(project_id(rng.below(PROJECTS))),
    }
}

/// Picks the resource of a request: a VM or a scope.
pub(super) fn target(rng: &mut Rng) -> ResourceRef {
    if rng.chance(40) {
        vm(rng.below(PROJECTS))
    } else {
        scope(rng).as_resource()
    }
}

/// Returns the only resource of a project, a VM.
pub(super) fn vm(project: u64) -> ResourceRef {
    ResourceRef::Child {
        project: project_id(project),
        kind: "vm",
        id: format!("web-{project}"),
    }
}

pub(super) fn role(rng: &mut Rng) -> RoleRef {
    if rng.chance(40) {
        RoleRef::Custom(role_id(rng.below(ROLES)))
    } else {
        RoleRef::BuiltIn(*rng.pick(&Role::ALL))
    }
}

pub(super) fn custom_role(rng: &mut Rng, n: u64) -> CustomRole {
    let count = 1 + rng.below(30);
    let actions: BTreeSet<&'static str> = (0..count).map(|_| rng.pick(ACTIONS).name).collect();
    CustomRole {
        name: format!("r{n}").parse().unwrap(),
        owner: Node::Root,
        actions,
        application_actions: BTreeSet::new(),
    }
}

/// Generates a condition with one or two clauses. The values are chosen so that those of [`context`] and
/// [`attributes`] sometimes satisfy a clause and sometimes do not.
pub(super) fn condition(rng: &mut Rng) -> Condition {
    let mut condition = Condition::default();
    let clause_count = 1 + rng.below(2);
    for _ in 0..clause_count {
        match rng.below(8) {
            0 => condition.not_before_s = Some(*rng.pick(&[100, 1000])),
            1 => condition.not_after_s = Some(*rng.pick(&[2000, 100_000])),
            2 => {
                // The bounds are minutes of the day.
                condition.hours = Some(Hours {
                    from: 10,
                    until: *rng.pick(&[20, 600]),
                });
            }
            3 => {
                let networks = [
                    "10.0.0.0/8",
                    "10.1.2.0/24",
                    "::/0",
                    "2001:db8::/32",
                    "2001:db8:0:1::8000:0/97",
                ];
                condition.networks = vec![rng.pick(&networks).parse().unwrap()];
                if rng.chance(30) {
                    condition.networks.push(rng.pick(&networks).parse().unwrap());
                }
            }
            4 => condition.mfa_within_s = Some(*rng.pick(&[60, 900])),
            5 => condition.name_prefix = Some((*rng.pick(&["web", "web-1", "db"])).to_owned()),
            6 => {
                condition
                    .tags
                    .insert("env".to_owned(), (*rng.pick(&["prod", "dev"])).to_owned());
            }
            _ => {
                condition.not_tags.insert("env".to_owned(), "prod".to_owned());
            }
        }
    }
    condition.check().unwrap();
    condition
}

/// Generates a request context in which each optional attribute is sometimes missing.
pub(super) fn context(rng: &mut Rng) -> Context {
    let authenticated_by = if rng.chance(50) {
        AuthenticatedBy::Token
    } else {
        AuthenticatedBy::Certificate
    };
    let mut context = Context::new(authenticated_by);
    if rng.chance(80) {
        context.time_s = Some(*rng.pick(&[50, 500, 900, 1000, 1500, 3000, 90_000, 200_000]));
    }
    if rng.chance(80) {
        let addresses = [
            "10.1.2.3",
            "10.9.9.9",
            "192.168.0.1",
            "2001:db8::1",
            "2001:db8:0:1::8000:7",
            "::ffff:10.1.2.3",
        ];
        context.source = Some(rng.pick(&addresses).parse().unwrap());
    }
    if rng.chance(60) {
        context.mfa_age_s = Some(*rng.pick(&[0, 60, 61, 900, 5000]));
    }
    // A cap limits the caller's token to one role on one scope.
    if rng.chance(15) {
        context.cap = Some(Cap {
            role: role(rng),
            node: scope(rng),
        });
    }
    context
}

/// Returns the tag sets that a resource can have. The caller owns them, because [`attributes`] only borrows.
pub(super) fn all_tags() -> [BTreeMap<String, String>; 3] {
    let tags = |value: &str| BTreeMap::from([("env".to_owned(), value.to_owned())]);
    [BTreeMap::new(), tags("prod"), tags("dev")]
}

pub(super) fn attributes<'a>(rng: &mut Rng, tags: &'a [BTreeMap<String, String>]) -> Attributes<'a> {
    Attributes {
        name: rng.chance(70).then(|| *rng.pick(&["web-1", "web-2", "db-1"])),
        tags: rng.chance(70).then(|| rng.pick(tags)),
    }
}

pub(super) fn principal(rng: &mut Rng, n: u64) -> Principal {
    Principal {
        kind: if n.is_multiple_of(2) {
            PrincipalKind::User
        } else {
            PrincipalKind::ServiceAccount
        },
        name: format!("p{n}").parse().unwrap(),
        disabled: rng.chance(15),
        epoch: 0,
        project: None,
        boundary: rng.chance(25).then(|| Cap {
            role: role(rng),
            node: scope(rng),
        }),
    }
}

/// Generates group `n`. Its members are principals and higher-numbered groups, which rules out cycles.
pub(super) fn group(rng: &mut Rng, n: u64) -> Group {
    let mut members = Vec::new();
    for _ in 0..rng.below(4) {
        if rng.chance(50) {
            members.push(principal_subject(rng.below(PRINCIPALS)));
        } else {
            let subgroup = rng.below(GROUPS);
            if subgroup > n {
                members.push(Subject::Group(group_id(subgroup)));
            }
        }
    }
    Group {
        name: format!("g{n}").parse().unwrap(),
        members,
    }
}

/// Generates folder `n`. Its parent is an organisation or a lower-numbered folder, which rules out cycles.
pub(super) fn folder(rng: &mut Rng, n: u64) -> Folder {
    let parent_index = rng.below(FOLDERS);
    let parent = if parent_index < n && rng.chance(60) {
        Node::Folder(folder_id(parent_index))
    } else {
        Node::Organisation(organisation_id(rng.below(ORGANISATIONS)))
    };
    Folder {
        name: format!("f{n}").parse().unwrap(),
        parent,
    }
}

pub(super) fn project(rng: &mut Rng, n: u64) -> Project {
    Project {
        name: format!("p{n}").parse().unwrap(),
        organisation: organisation_id(rng.below(ORGANISATIONS)),
        folder: rng.chance(60).then(|| folder_id(rng.below(FOLDERS))),
    }
}

pub(super) fn binding(rng: &mut Rng, n: u64) -> Binding {
    Binding {
        id: binding_id(n),
        subject: binding_subject(rng),
        role: role(rng),
        node: scope(rng),
        condition: rng.chance(35).then(|| condition(rng)),
    }
}

pub(super) fn deny(rng: &mut Rng, n: u64) -> Deny {
    let patterns = [
        "vmc.*",
        "vmc.vm.*",
        "vmc.vm.get",
        "iam.*",
        "iam.binding.create",
        "*",
        "dns.*",
    ];
    // Returns one or two subjects with a probability of `percent` %, and otherwise none.
    let random_subjects = |rng: &mut Rng, percent| {
        let count = if rng.chance(percent) { 1 + rng.below(2) } else { 0 };
        (0..count).map(|_| binding_subject(rng)).collect::<Vec<_>>()
    };
    Deny {
        id: deny_id(n),
        node: scope(rng),
        actions: vec![(*rng.pick(&patterns)).to_owned()],
        subjects: random_subjects(rng, 50),
        except: random_subjects(rng, 40),
        unless: rng.chance(50).then(|| condition(rng)),
    }
}

/// Generates a change that creates, updates, moves or removes a record.
pub(super) fn change(rng: &mut Rng) -> Change {
    match rng.below(13) {
        0 => {
            let n = rng.below(PRINCIPALS);
            Change::PutPrincipal(principal_id(n), principal(rng, n))
        }
        1 | 2 => {
            let n = rng.below(GROUPS);
            Change::PutGroup(group_id(n), group(rng, n))
        }
        3 => Change::RemoveGroup(group_id(rng.below(GROUPS))),
        4 => {
            let n = rng.below(FOLDERS);
            Change::PutFolder(folder_id(n), folder(rng, n))
        }
        5 | 6 => {
            let n = rng.below(PROJECTS);
            Change::PutProject(project_id(n), project(rng, n))
        }
        7 => {
            let n = rng.below(ROLES);
            Change::PutRole(role_id(n), custom_role(rng, n))
        }
        8 | 9 => {
            let n = rng.below(BINDINGS);
            Change::PutBinding(binding(rng, n))
        }
        10 => Change::RemoveBinding(binding_id(rng.below(BINDINGS))),
        11 => {
            let n = rng.below(DENIES);
            Change::PutDeny(deny(rng, n))
        }
        _ => Change::RemoveDeny(deny_id(rng.below(DENIES))),
    }
}

/// Generates a world with all principals, scopes, roles and groups, and some bindings and deny policies.
pub(super) fn world(rng: &mut Rng) -> World {
    let mut world = World::new();
    for n in 0..PRINCIPALS {
        world.put_principal(principal_id(n), principal(rng, n));
    }
    for n in 0..ORGANISATIONS {
        let name = format!("o{n}").parse().unwrap();
        world.put_organisation(organisation_id(n), Organisation { name });
    }
    for n in 0..FOLDERS {
        world.put_folder(folder_id(n), folder(rng, n));
    }
    for n in 0..PROJECTS {
        world.put_project(project_id(n), project(rng, n));
    }
    for n in 0..ROLES {
        world.put_role(role_id(n), custom_role(rng, n));
    }
    for n in 0..GROUPS {
        world.put_group(group_id(n), group(rng, n));
    }
    for n in 0..rng.below(BINDINGS) {
        world.put_binding(binding(rng, n));
    }
    for n in 0..rng.below(DENIES) {
        world.put_deny(deny(rng, n));
    }
    // Give some worlds a binding or deny policy whose condition raises an evaluation error.
    if rng.chance(20) {
        world.put_failing_binding(binding(rng, FAILING_POLICY));
    }
    if rng.chance(10) {
        world.put_failing_deny(deny(rng, FAILING_POLICY));
    }
    world
}
