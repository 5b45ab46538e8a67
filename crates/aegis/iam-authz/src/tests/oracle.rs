//! Differential test: deciding over a policy slice must agree with running Cedar over all policies and
//! entities. A slice is the few policies that the indexes select for one request.
//!
//! A `World` holds all authorization records. A scope (`Node`) is the root, an organisation, a folder or a
//! project. A *cap* limits a token to one role on one scope, and appears in decisions as
//! `PolicyRef::TokenScope`. A *boundary* is the same kind of limit on a principal.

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

fn scope_uids(nodes: &[Node]) -> HashSet<EntityUid> {
    nodes.iter().map(|node| ENGINE.node_uid(node).unwrap()).collect()
}

impl Oracle {
    fn new(world: &World) -> Self {
        let mut policies = ENGINE.base().clone();
        for (id, _) in world.roles() {
            policies
                .add_template(world.role_entry(id).unwrap().template.clone())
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
        let mut entities = graph_entities(world);
        // The generated requests name one VM per project, which the world does not record.
        for vm in (0..random::PROJECTS).map(random::vm) {
            entities.push(Entity::new_no_attrs(
                ENGINE.resource_uid(&vm).unwrap(),
                scope_uids(&[vm.node()]),
            ));
        }
        let no_schema = None;
        Self {
            policies,
            entities: Entities::from_entities(entities, no_schema).unwrap(),
        }
    }

    fn decide(&self, request: &AuthzRequest<'_>) -> Decision {
        let mut policies = std::borrow::Cow::Borrowed(&self.policies);
        // `crate::decide` checks a token's cap outside Cedar. Here the cap is one more forbid policy. The
        // engine reports a policy whose ID starts with `scope/` as `PolicyRef::TokenScope`.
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
fn graph_entities(world: &World) -> Vec<Entity> {
    let mut entities = Vec::new();
    for action in ACTIONS {
        let granting_roles: BTreeSet<_> = world
            .roles()
            .filter(|(_, role)| role.actions.contains(action.name))
            .map(|(id, _)| id)
            .collect();
        entities.push(ENGINE.action_entity(action.name, &granting_roles).unwrap());
    }

    entities.push(scope_entity(Node::Root, &[]));
    for (id, _) in world.organisations() {
        entities.push(scope_entity(Node::Organisation(id), &[Node::Root]));
    }
    for (id, folder) in world.folders() {
        entities.push(scope_entity(Node::Folder(id), &[folder.parent]));
    }
    for (id, project) in world.projects() {
        let parent = project
            .folder
            .map_or(Node::Organisation(project.organisation), Node::Folder);
        entities.push(scope_entity(Node::Project(id), &[parent]));
    }

    for (id, principal) in world.principals() {
        entities.push(subject_entity(
            world,
            &subject_of(principal, id),
            principal.disabled,
        ));
    }
    // Groups and workloads cannot be disabled.
    let disabled = false;
    for (id, _) in world.groups() {
        entities.push(subject_entity(world, &Subject::Group(id), disabled));
    }
    // These are the two workloads that `random::caller` can return.
    for path in ["operator/root", "service/plasmavmc"] {
        entities.push(subject_entity(
            world,
            &Subject::Workload(path.to_owned()),
            disabled,
        ));
    }
    entities
}

fn scope_entity(scope: Node, parents: &[Node]) -> Entity {
    Entity::new_no_attrs(ENGINE.node_uid(&scope).unwrap(), scope_uids(parents))
}

fn subject_entity(world: &World, subject: &Subject, disabled: bool) -> Entity {
    let groups = world.direct_groups(subject).map(Subject::Group);
    let parents = groups.map(|group| ENGINE.subject_uid(&group).unwrap()).collect();
    ENGINE.principal_entity(subject, disabled, parents).unwrap()
}

/// Counts of decision outcomes and of the kinds of policy that determined them.
#[derive(Debug, Default)]
struct Coverage {
    requests: u64,
    allowed: u64,
    denied_by_forbid: u64,
    /// Requests that were denied because no policy matched.
    denied_by_default: u64,
    by_group: u64,
    by_condition: u64,
    by_custom_role: u64,
    by_deny: u64,
    by_boundary: u64,
    by_token_cap: u64,
    /// Requests for which a forbid policy overruled a matching permit.
    overruled: u64,
}

impl Coverage {
    fn record(&mut self, world: &World, request: &AuthzRequest<'_>, decision: &Decision) {
        self.requests += 1;
        if decision.allowed {
            self.allowed += 1;
        } else if decision.determining.is_empty() {
            self.denied_by_default += 1;
        } else {
            self.denied_by_forbid += 1;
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
                PolicyRef::TokenScope => self.by_token_cap += 1,
                PolicyRef::Platform(_) => {}
            }
        }
        if !explain(world, request).overruled.is_empty() {
            self.overruled += 1;
        }
    }
}

pub(super) const REQUESTS_PER_WORLD: u64 = 40;
const MAX_CHANGES_PER_WORLD: u64 = 6;
/// The number of requests within which an injected defect must be detected.
const DEFECT_CASES: u64 = 20_000;
/// An arbitrary seed. It is fixed so that detecting the defects does not depend on chance.
const DEFECT_SEED: u64 = 77 << 32;

/// Injects a defect into `world`. `before` is that world before the random changes.
type InjectDefect = fn(world: &mut World, before: &World);

fn no_defect(_world: &mut World, _before: &World) {}

/// Decides `request` over a slice. `defective` is a copy of `correct` with the injected defect.
type DecideSliced = fn(correct: &World, defective: &World, request: &AuthzRequest<'_>) -> Decision;

fn decide_correctly(correct: &World, _defective: &World, request: &AuthzRequest<'_>) -> Decision {
    decide(correct, request)
}

fn decide_in_defective_world(correct: &World, defective: &World, request: &AuthzRequest<'_>) -> Decision {
    let mut decision = decide(defective, request);
    // `Coverage::record` panics on a binding that the correct world lacks, so drop such bindings.
    decision.determining.retain(|policy| match policy {
        PolicyRef::Binding(id) => correct.binding(*id).is_some(),
        _ => true,
    });
    decision
}

fn decide_ignoring_token_cap(correct: &World, _defective: &World, request: &AuthzRequest<'_>) -> Decision {
    let context = Context {
        cap: None,
        ..request.context
    };
    decide(correct, &AuthzRequest { context, ..*request })
}

struct Comparison {
    coverage: Coverage,
    /// A description of the first disagreement with the oracle.
    mismatch: Option<String>,
}

/// Compares `decide_sliced` with the oracle on at least `cases` random requests in random worlds. Stops at
/// the first disagreement.
fn compare(
    cases: u64,
    mut seed: u64,
    inject_defect: InjectDefect,
    decide_sliced: DecideSliced,
) -> Comparison {
    let mut coverage = Coverage::default();
    let tags = random::all_tags();
    while coverage.requests < cases {
        seed += 1;
        let mut rng = Rng::new(seed);
        let before = random::world(&mut rng);
        let mut world = before.clone();
        // Update the world change by change, as a running server does. The oracle is then built from scratch.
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
                let mismatch = format!("seed {seed}: {request:?}: {actual:?} instead of {expected:?}");
                return Comparison {
                    coverage,
                    mismatch: Some(mismatch),
                };
            }
        }
    }
    Comparison {
        coverage,
        mismatch: None,
    }
}

#[test]
fn sliced_decisions_match_the_oracle() {
    let cases = super::case_count();
    // The `SEED` variable overrides the default of 1. Each world takes the next seed, so the shift
    // keeps runs with different `SEED`s from sharing worlds.
    let seed = super::seed(1) << 32;
    let started_at = std::time::Instant::now();
    let Comparison { coverage, mismatch } = compare(cases, seed, no_defect, decide_correctly);
    println!("{coverage:?} in {:?}", started_at.elapsed());
    assert!(mismatch.is_none(), "{}", mismatch.unwrap());

    // The comparison is only meaningful if each kind of outcome occurs in more than 0.2 % of the requests.
    let Coverage {
        allowed,
        denied_by_forbid,
        denied_by_default,
        by_group,
        by_condition,
        by_custom_role,
        by_deny,
        by_boundary,
        by_token_cap,
        overruled,
        requests,
    } = coverage;
    let min_count = requests / 500;
    for (outcome, count) in [
        ("allowed", allowed),
        ("denied", denied_by_forbid),
        ("denied by default", denied_by_default),
        ("by group", by_group),
        ("by condition", by_condition),
        ("by custom role", by_custom_role),
        ("by deny", by_deny),
        ("by boundary", by_boundary),
        ("by scope", by_token_cap),
        ("overruled", overruled),
    ] {
        assert!(count > min_count, "{outcome}: {count} of {requests}");
    }
}

fn drop_denies(world: &mut World, _before: &World) {
    let ids: Vec<_> = world.denies().map(|deny| deny.id).collect();
    for id in ids {
        world.remove_deny(id);
    }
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
        let mismatch = compare(
            DEFECT_CASES,
            DEFECT_SEED,
            inject_defect,
            decide_in_defective_world,
        )
        .mismatch;
        assert!(mismatch.is_some(), "ignoring {name} was not detected");
    }

    // The last defect is in the request instead of the world: the token's cap is ignored.
    let mismatch = compare(DEFECT_CASES, DEFECT_SEED, no_defect, decide_ignoring_token_cap).mismatch;
    assert!(mismatch.is_some(), "ignoring the token scope was not detected");
}
