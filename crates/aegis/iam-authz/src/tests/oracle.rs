//! Differential test: deciding over a policy slice must agree with running Cedar over all policies and
//! entities. A slice is the few policies that the indexes select for one request.

use std::collections::{BTreeSet, HashSet};

use cedar_policy::{Entities, Entity, EntityUid, Policy, PolicyId, PolicySet};

use super::random::{self, Rng};
use crate::engine::{ENGINE, Target, cap_text};
use crate::world::subject_of;
use crate::*;

/// The reference implementation: all policies and entities, rebuilt from a world's records without its scope
/// indexes.
struct Oracle {
    policies: PolicySet,
    entities: Entities,
}

fn uids(nodes: &[Node]) -> HashSet<EntityUid> {
    nodes.iter().map(|node| ENGINE.node_uid(node).unwrap()).collect()
}

impl Oracle {
    fn new(world: &World) -> Self {
        let mut policies = ENGINE.base().clone();
        let roles: Vec<_> = world.roles().map(|(id, role)| (id, role.clone())).collect();
        for (id, _) in &roles {
            policies
                .add_template(world.role_entry(*id).unwrap().template.clone())
                .unwrap();
        }
        for entry in world.binding_entries() {
            // A binding of a deleted role has no template and grants nothing.
            let is_role_deleted =
                matches!(entry.binding.role, RoleRef::Custom(id) if world.role(id).is_none());
            if !is_role_deleted {
                ENGINE.add_binding(&mut policies, entry).unwrap();
            }
        }
        for entry in world.deny_entries() {
            policies.add(entry.policy.clone()).unwrap();
        }
        for (id, principal) in world.principals() {
            if let Some(policy) = world.boundary(&subject_of(principal, id)) {
                policies.add(policy.clone()).unwrap();
            }
        }
        let mut entities = entities(world);
        for vm in (0..random::PROJECTS).map(random::vm) {
            entities.push(Entity::new_no_attrs(
                ENGINE.resource_uid(&vm).unwrap(),
                uids(&[vm.node()]),
            ));
        }
        Self {
            policies,
            entities: Entities::from_entities(entities, None).unwrap(),
        }
    }

    fn decide(&self, request: &AuthzRequest<'_>) -> Decision {
        let mut policies = std::borrow::Cow::Borrowed(&self.policies);
        // The product checks a token's limit outside Cedar. Here it is one more forbid policy.
        if let Some(cap) = &request.context.cap {
            let text = cap_text(request.subject, cap).unwrap();
            let policy = Policy::parse(Some(PolicyId::new("scope/token")), text).unwrap();
            policies.to_mut().add(policy).unwrap();
        }
        let target = Target {
            action: request.action,
            resource: request.resource,
            // Unused here: Cedar finds the ancestors in the full entity graph.
            chain: &[],
            attributes: request.attributes,
        };
        let verdict = ENGINE
            .evaluate(
                request.subject,
                &target,
                &request.context,
                &policies,
                &self.entities,
            )
            .unwrap();
        Decision {
            allowed: verdict.allowed,
            determining: verdict.determining,
        }
    }
}

/// Builds the entities of all actions, scopes and principals, each with only its direct parents.
fn entities(world: &World) -> Vec<Entity> {
    let mut entities: Vec<Entity> = ACTIONS
        .iter()
        .map(|action| {
            let granting_roles = world
                .roles()
                .filter(|(_, role)| role.actions.contains(action.name))
                .map(|(id, _)| id)
                .collect::<BTreeSet<_>>();
            ENGINE.action_entity(action.name, &granting_roles).unwrap()
        })
        .collect();
    let node =
        |scope: Node, parent: &[Node]| Entity::new_no_attrs(ENGINE.node_uid(&scope).unwrap(), uids(parent));
    entities.push(node(Node::Root, &[]));
    entities.extend(
        world
            .organisations()
            .map(|(id, _)| node(Node::Organisation(id), &[Node::Root])),
    );
    entities.extend(
        world
            .folders()
            .map(|(id, folder)| node(Node::Folder(id), &[folder.parent])),
    );
    entities.extend(world.projects().map(|(id, project)| {
        let parent = project
            .folder
            .map_or(Node::Organisation(project.organisation), Node::Folder);
        node(Node::Project(id), &[parent])
    }));
    let principal = |subject: Subject, disabled: bool| {
        let groups = world.direct_groups(&subject).map(Subject::Group);
        let parents = groups.map(|group| ENGINE.subject_uid(&group).unwrap()).collect();
        ENGINE.principal_entity(&subject, disabled, parents).unwrap()
    };
    entities.extend(
        world
            .principals()
            .map(|(id, record)| principal(subject_of(record, id), record.disabled)),
    );
    entities.extend(world.groups().map(|(id, _)| principal(Subject::Group(id), false)));
    for path in ["operator/root", "service/plasmavmc"] {
        entities.push(principal(Subject::Workload(path.to_owned()), false));
    }
    entities
}

/// Counts of decision outcomes and of the kinds of policy that determined them.
#[derive(Debug, Default)]
struct Coverage {
    requests: u64,
    allowed: u64,
    denied: u64,
    denied_by_default: u64,
    by_group: u64,
    by_condition: u64,
    by_custom_role: u64,
    by_deny: u64,
    by_boundary: u64,
    by_scope: u64,
    overruled: u64,
}

impl Coverage {
    fn record(&mut self, world: &World, request: &AuthzRequest<'_>, decision: &Decision) {
        self.requests += 1;
        match (decision.allowed, decision.determining.is_empty()) {
            (true, _) => self.allowed += 1,
            (false, false) => self.denied += 1,
            (false, true) => self.denied_by_default += 1,
        }
        for policy in &decision.determining {
            match policy {
                PolicyRef::Binding(id) => {
                    let binding = world.binding(*id).unwrap();
                    if matches!(binding.subject, Subject::Group(_)) {
                        self.by_group += 1;
                    }
                    if binding.condition.is_some() {
                        self.by_condition += 1;
                    }
                    if matches!(binding.role, RoleRef::Custom(_)) {
                        self.by_custom_role += 1;
                    }
                }
                PolicyRef::Deny(_) => self.by_deny += 1,
                PolicyRef::Boundary(_) => self.by_boundary += 1,
                PolicyRef::TokenScope => self.by_scope += 1,
                PolicyRef::Platform(_) => {}
            }
        }
        if !explain(world, request).overruled.is_empty() {
            self.overruled += 1;
        }
    }
}

pub(super) const REQUESTS_PER_WORLD: u64 = 40;
const DEFECT_CASES: u64 = 20_000;
const DEFECT_SEED: u64 = 77 << 32;
const MAX_CHANGES_PER_WORLD: u64 = 6;

/// Injects a defect into a world. The second argument is that world before the random changes.
type InjectDefect = fn(&mut World, &World);
const NO_DEFECT: InjectDefect = |_, _| {};

/// Evaluates at least `cases` random requests in random worlds. Returns the coverage and the first
/// disagreement between the decision callback and the oracle. The callback receives the world and a copy with
/// the injected defect.
fn compare(
    cases: u64,
    mut seed: u64,
    inject_defect: InjectDefect,
    mut decide_sliced: impl FnMut(&World, &World, &AuthzRequest<'_>) -> Decision,
) -> (Coverage, Option<String>) {
    let mut coverage = Coverage::default();
    let tags = random::all_tags();
    while coverage.requests < cases {
        seed += 1;
        let mut rng = Rng::new(seed);
        let before = random::world(&mut rng);
        let mut world = before.clone();
        // Update the world incrementally, as a watch would. The oracle is built from scratch afterwards.
        for _ in 0..rng.below(MAX_CHANGES_PER_WORLD) {
            world.apply(&random::change(&mut rng));
        }
        let oracle = Oracle::new(&world);
        let mut defective = world.clone();
        inject_defect(&mut defective, &before);
        for _ in 0..REQUESTS_PER_WORLD {
            let subject = random::caller(&mut rng);
            let resource = random::target(&mut rng);
            let request = AuthzRequest {
                subject: &subject,
                action: rng.pick(ACTIONS).name,
                resource: &resource,
                context: random::context(&mut rng),
                attributes: random::attributes(&mut rng, &tags),
            };
            let expected = oracle.decide(&request);
            let actual = decide_sliced(&world, &defective, &request);
            coverage.record(&world, &request, &actual);
            if actual != expected {
                return (
                    coverage,
                    Some(format!(
                        "seed {seed}: {request:?}: {actual:?} instead of {expected:?}"
                    )),
                );
            }
        }
    }
    (coverage, None)
}

#[test]
fn sliced_decisions_match_the_oracle() {
    let cases = super::case_count();
    // Each world takes the next seed. The shift keeps runs with different `SEED`s from sharing worlds.
    let seed = super::seed(1) << 32;
    let started_at = std::time::Instant::now();
    let (coverage, mismatch) = compare(cases, seed, NO_DEFECT, |world, _, request| decide(world, request));
    println!("{coverage:?} in {:?}", started_at.elapsed());
    assert!(mismatch.is_none(), "{}", mismatch.unwrap());
    // The comparison is only meaningful if the generator produces each kind of outcome often enough.
    let Coverage {
        allowed,
        denied,
        denied_by_default,
        by_group,
        by_condition,
        by_custom_role,
        by_deny,
        by_boundary,
        by_scope,
        overruled,
        requests,
    } = coverage;
    let min_count = requests / 500;
    for (outcome, count) in [
        ("allowed", allowed),
        ("denied", denied),
        ("denied by default", denied_by_default),
        ("by group", by_group),
        ("by condition", by_condition),
        ("by custom role", by_custom_role),
        ("by deny", by_deny),
        ("by boundary", by_boundary),
        ("by scope", by_scope),
        ("overruled", overruled),
    ] {
        assert!(count > min_count, "{outcome}: {count} of {requests}");
    }
}

fn drop_denies(world: &mut World, _before: &World) {
    let records: Vec<_> = world.denies().map(|deny| deny.id).collect();
    records.into_iter().for_each(|id| world.remove_deny(id));
}

fn drop_boundaries(world: &mut World, _before: &World) {
    let records: Vec<_> = world
        .principals()
        .map(|(id, record)| (id, record.clone()))
        .collect();
    for (id, principal) in records {
        world.put_principal(
            id,
            Principal {
                boundary: None,
                ..principal
            },
        );
    }
}

fn drop_nesting(world: &mut World, _before: &World) {
    let records: Vec<_> = world.groups().map(|(id, group)| (id, group.clone())).collect();
    for (id, mut group) in records {
        group
            .members
            .retain(|member| !matches!(member, Subject::Group(_)));
        world.put_group(id, group);
    }
}

fn drop_conditions(world: &mut World, _before: &World) {
    let records: Vec<_> = world.bindings().cloned().collect();
    for binding in records {
        world.put_binding(Binding {
            condition: None,
            ..binding
        });
    }
}

fn revert_project_moves(world: &mut World, before: &World) {
    for (id, project) in before.projects() {
        world.put_project(id, project.clone());
    }
}

fn revert_role_edits(world: &mut World, before: &World) {
    for (id, role) in before.roles() {
        world.put_role(id, role.clone());
    }
}

/// Injects the mistakes that slicing could make, one at a time, and checks that the comparison detects each.
#[test]
fn comparison_detects_injected_defects() {
    let defects: [(&str, InjectDefect); 6] = [
        ("denies", drop_denies),
        ("boundaries", drop_boundaries),
        ("nesting", drop_nesting),
        ("conditions", drop_conditions),
        ("moves", revert_project_moves),
        ("role edits", revert_role_edits),
    ];
    for (name, inject_defect) in defects {
        let (_, mismatch) = compare(
            DEFECT_CASES,
            DEFECT_SEED,
            inject_defect,
            |world, defective, request| {
                let mut decision = decide(defective, request);
                // The coverage counter looks bindings up in the correct world, so drop any others.
                decision.determining.retain(|policy| match policy {
                    PolicyRef::Binding(id) => world.binding(*id).is_some(),
                    _ => true,
                });
                decision
            },
        );
        assert!(mismatch.is_some(), "ignoring {name} was not detected");
    }
    let (_, mismatch) = compare(DEFECT_CASES, DEFECT_SEED, NO_DEFECT, |world, _, request| {
        let context = Context {
            cap: None,
            ..request.context
        };
        decide(world, &AuthzRequest { context, ..*request })
    });
    assert!(mismatch.is_some(), "ignoring the token scope was not detected");
}
