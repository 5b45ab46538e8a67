//! Differential test: deciding over a policy slice must agree with running Cedar over all policies and
//! entities.

use std::collections::{BTreeSet, HashSet};

use cedar_policy::{Entities, Entity, EntityUid, Policy, PolicyId, PolicySet};

use super::random::{self, Rng};
use crate::engine::{ENGINE, Target, cap_text};
use crate::world::subject_of;
use crate::*;

/// The reference implementation: all policies and entities, rebuilt from a world's records without its scope
/// indexes.
struct Everything {
    policies: PolicySet,
    entities: Entities,
}

fn uids(nodes: &[Node]) -> HashSet<EntityUid> {
    nodes.iter().map(|node| ENGINE.node_uid(node).unwrap()).collect()
}

impl Everything {
    fn of(world: &World) -> Self {
        let mut policies = ENGINE.base().clone();
        let roles: Vec<_> = world.roles().map(|(id, role)| (id, role.clone())).collect();
        for (id, _) in &roles {
            policies
                .add_template(world.role_entry(*id).unwrap().template.clone())
                .unwrap();
        }
        for entry in world.binding_entries() {
            // A binding of a deleted role has no template and grants nothing.
            let is_gone = matches!(entry.binding.role, RoleRef::Custom(id) if world.role(id).is_none());
            if !is_gone {
                ENGINE.bind(&mut policies, entry).unwrap();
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

    fn decide(&self, question: &Question<'_>) -> Decision {
        let mut policies = std::borrow::Cow::Borrowed(&self.policies);
        if let Some(cap) = &question.context.cap {
            let text = cap_text(question.subject, cap).unwrap();
            let policy = Policy::parse(Some(PolicyId::new("scope/token")), text).unwrap();
            policies.to_mut().add(policy).unwrap();
        }
        let target = Target {
            action: question.action,
            resource: question.resource,
            chain: &[],
            attributes: question.attributes,
        };
        let verdict = ENGINE
            .evaluate(
                question.subject,
                &target,
                &question.context,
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

fn entities(world: &World) -> Vec<Entity> {
    let mut all: Vec<Entity> = ACTIONS
        .iter()
        .map(|action| {
            let with_it = world
                .roles()
                .filter(|(_, role)| role.actions.contains(action.name))
                .map(|(id, _)| id)
                .collect::<BTreeSet<_>>();
            ENGINE.action_entity(action.name, &with_it).unwrap()
        })
        .collect();
    let node = |at: Node, parent: &[Node]| Entity::new_no_attrs(ENGINE.node_uid(&at).unwrap(), uids(parent));
    all.push(node(Node::Root, &[]));
    all.extend(
        world
            .organisations()
            .map(|(id, _)| node(Node::Organisation(id), &[Node::Root])),
    );
    all.extend(
        world
            .folders()
            .map(|(id, folder)| node(Node::Folder(id), &[folder.parent])),
    );
    all.extend(world.projects().map(|(id, project)| {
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
    all.extend(
        world
            .principals()
            .map(|(id, one)| principal(subject_of(one, id), one.disabled)),
    );
    all.extend(world.groups().map(|(id, _)| principal(Subject::Group(id), false)));
    for path in ["operator/root", "service/plasmavmc"] {
        all.push(principal(Subject::Workload(path.to_owned()), false));
    }
    all
}

/// Counts of decision outcomes and of the kinds of policy that determined them.
#[derive(Debug, Default)]
struct Seen {
    questions: u64,
    allowed: u64,
    denied: u64,
    nothing: u64,
    by_group: u64,
    by_condition: u64,
    by_custom_role: u64,
    by_deny: u64,
    by_boundary: u64,
    by_scope: u64,
    overruled: u64,
}

impl Seen {
    fn count(&mut self, world: &World, question: &Question<'_>, decision: &Decision) {
        self.questions += 1;
        match (decision.allowed, decision.determining.is_empty()) {
            (true, _) => self.allowed += 1,
            (false, false) => self.denied += 1,
            (false, true) => self.nothing += 1,
        }
        for by in &decision.determining {
            match by {
                PolicyRef::Binding(id) => {
                    let binding = world.binding(*id).unwrap();
                    self.by_group += u64::from(matches!(binding.subject, Subject::Group(_)));
                    self.by_condition += u64::from(binding.condition.is_some());
                    self.by_custom_role += u64::from(matches!(binding.role, RoleRef::Custom(_)));
                }
                PolicyRef::Deny(_) => self.by_deny += 1,
                PolicyRef::Boundary(_) => self.by_boundary += 1,
                PolicyRef::TokenScope => self.by_scope += 1,
                PolicyRef::Platform(_) => {}
            }
        }
        self.overruled += u64::from(!explain(world, question).overruled.is_empty());
    }
}

pub(super) const QUESTIONS_PER_WORLD: u64 = 40;
const CHANGES: u64 = 6;

/// Injects a defect into a world. The second argument is that world before the random changes.
type PlantDefect = fn(&mut World, &World);
const NO_DEFECT: PlantDefect = |_, _| {};

/// Evaluates at least `cases` random requests in random worlds. Returns the coverage and the first
/// disagreement between the decision callback and the oracle. The callback receives the world and a copy with
/// the injected defect.
fn compare(
    cases: u64,
    mut seed: u64,
    plant_defect: PlantDefect,
    mut sliced: impl FnMut(&World, &World, &Question<'_>) -> Decision,
) -> (Seen, Option<String>) {
    let mut seen = Seen::default();
    let tags = random::all_tags();
    while seen.questions < cases {
        seed += 1;
        let mut rng = Rng::new(seed);
        let before = random::world(&mut rng);
        let mut world = before.clone();
        // Update the world incrementally, as a watch would. The oracle is built from scratch afterwards.
        for _ in 0..rng.below(CHANGES) {
            world.apply(&random::change(&mut rng));
        }
        let everything = Everything::of(&world);
        let mut defective = world.clone();
        plant_defect(&mut defective, &before);
        for _ in 0..QUESTIONS_PER_WORLD {
            let subject = random::asking(&mut rng);
            let resource = random::target(&mut rng);
            let question = Question {
                subject: &subject,
                action: rng.pick(ACTIONS).name,
                resource: &resource,
                context: random::context(&mut rng),
                attributes: random::attributes(&mut rng, &tags),
            };
            let expected = everything.decide(&question);
            let decided = sliced(&world, &defective, &question);
            seen.count(&world, &question, &decided);
            if decided != expected {
                return (
                    seen,
                    Some(format!(
                        "seed {seed}: {question:?}: {decided:?} instead of {expected:?}"
                    )),
                );
            }
        }
    }
    (seen, None)
}

#[test]
fn a_slice_decides_as_everything_does() {
    let cases = super::cases();
    let seed = super::seed(1) << 32;
    let begun = std::time::Instant::now();
    let (seen, wrong) = compare(cases, seed, NO_DEFECT, |world, _, question| {
        decide(world, question)
    });
    println!("{seen:?} in {:?}", begun.elapsed());
    assert!(wrong.is_none(), "{}", wrong.unwrap());
    // The comparison is only meaningful if the generator produces each kind of outcome often enough.
    let Seen {
        allowed,
        denied,
        nothing,
        by_group,
        by_condition,
        by_custom_role,
        by_deny,
        by_boundary,
        by_scope,
        overruled,
        questions,
    } = seen;
    let least = questions / 500;
    for (what, count) in [
        ("allowed", allowed),
        ("denied", denied),
        ("denied by default", nothing),
        ("by group", by_group),
        ("by condition", by_condition),
        ("by custom role", by_custom_role),
        ("by deny", by_deny),
        ("by boundary", by_boundary),
        ("by scope", by_scope),
        ("overruled", overruled),
    ] {
        assert!(count > least, "{what}: {count} of {questions}");
    }
}

/// Injects the mistakes that slicing could make, one at a time, and checks that the comparison detects each.
#[test]
fn the_comparison_finds_planted_defects() {
    let forget_denies: PlantDefect = |world, _| {
        let all: Vec<_> = world.denies().map(|deny| deny.id).collect();
        all.into_iter().for_each(|id| world.remove_deny(id));
    };
    let forget_boundaries: PlantDefect = |world, _| {
        let all: Vec<_> = world.principals().map(|(id, one)| (id, one.clone())).collect();
        for (id, principal) in all {
            world.put_principal(
                id,
                Principal {
                    boundary: None,
                    ..principal
                },
            );
        }
    };
    let forget_nesting: PlantDefect = |world, _| {
        let all: Vec<_> = world.groups().map(|(id, group)| (id, group.clone())).collect();
        for (id, mut group) in all {
            group
                .members
                .retain(|member| !matches!(member, Subject::Group(_)));
            world.put_group(id, group);
        }
    };
    let forget_conditions: PlantDefect = |world, _| {
        let all: Vec<_> = world.bindings().cloned().collect();
        for binding in all {
            world.put_binding(Binding {
                condition: None,
                ..binding
            });
        }
    };
    let forget_moves: PlantDefect = |world, before| {
        for (id, project) in before.projects() {
            world.put_project(id, project.clone());
        }
    };
    let forget_role_edits: PlantDefect = |world, before| {
        for (id, role) in before.roles() {
            world.put_role(id, role.clone());
        }
    };
    let defects = [
        ("denies", forget_denies),
        ("boundaries", forget_boundaries),
        ("nesting", forget_nesting),
        ("conditions", forget_conditions),
        ("moves", forget_moves),
        ("role edits", forget_role_edits),
    ];
    for (name, plant_defect) in defects {
        let (_, wrong) = compare(20_000, 77 << 32, plant_defect, |world, defective, question| {
            let mut decision = decide(defective, question);
            // The coverage counter looks bindings up in the correct world, so drop those that are not in it.
            decision.determining.retain(|by| match by {
                PolicyRef::Binding(id) => world.binding(*id).is_some(),
                _ => true,
            });
            decision
        });
        assert!(wrong.is_some(), "ignoring {name} was not detected");
    }
    let (_, wrong) = compare(20_000, 77 << 32, NO_DEFECT, |world, _, question| {
        let context = Context {
            cap: None,
            ..question.context
        };
        decide(world, &Question { context, ..*question })
    });
    assert!(wrong.is_some(), "ignoring the token scope was not detected");
}
