//! Randomized tests: searches match brute force, explanations name the deciding policies, and dry runs report
//! every difference.

use std::collections::BTreeSet;

use super::random::{self, Rng};
use crate::world::subject_of;
use crate::*;

fn everybody(world: &World) -> BTreeSet<Subject> {
    let mut all: BTreeSet<Subject> = world.principals().map(|(id, one)| subject_of(one, id)).collect();
    all.insert(Subject::Workload("operator/root".to_owned()));
    all.extend(
        world
            .bindings()
            .map(|binding| binding.subject.clone())
            .filter(|subject| matches!(subject, Subject::Workload(_))),
    );
    all
}

fn as_it_comes(subject: &Subject, context: Context) -> Context {
    let authenticated_by = match subject {
        Subject::Workload(_) => AuthenticatedBy::Certificate,
        _ => AuthenticatedBy::Token,
    };
    Context {
        authenticated_by,
        ..context
    }
}

fn may(world: &World, subject: &Subject, action: &str, resource: &ResourceRef, context: Context) -> bool {
    let context = as_it_comes(subject, context);
    decide(world, &Question::new(subject, action, resource, context)).allowed
}

#[test]
fn searches_equal_brute_force() {
    let mut rng = Rng::new(super::seed(3));
    for _ in 0..super::cases() / 100 {
        let world = random::world(&mut rng);
        let context = random::context(&mut rng);
        let nothing = Attributes::default();
        for _ in 0..3 {
            let action = rng.pick(ACTIONS).name;
            let resource = random::target(&mut rng);
            let brute: BTreeSet<Subject> = everybody(&world)
                .into_iter()
                .filter(|subject| may(&world, subject, action, &resource, context))
                .collect();
            assert_eq!(
                who_can(&world, action, &resource, context, nothing),
                brute,
                "{action} {resource}"
            );
        }
        let subject = random::asking(&mut rng);
        let resource = random::target(&mut rng);
        let brute: Vec<&str> = ACTIONS
            .iter()
            .map(|action| action.name)
            .filter(|action| may(&world, &subject, action, &resource, context))
            .collect();
        assert_eq!(
            what_can(&world, &subject, &resource, context, nothing),
            brute,
            "{subject} {resource}"
        );
        let action = rng.pick(ACTIONS).name;
        let brute: Vec<Node> = world
            .nodes()
            .filter(|node| may(&world, &subject, action, &node.as_resource(), context))
            .collect();
        assert_eq!(
            on_which(&world, &subject, action, context),
            brute,
            "{subject} {action}"
        );
    }
}

#[test]
fn taking_away_exactly_what_decided_flips_the_answer() {
    let mut rng = Rng::new(super::seed(5));
    let tags = random::all_tags();
    let mut to_no = 0;
    let mut to_yes = 0;
    // Parsing a world's policies costs far more than a decision.
    let cases_per_world = test_env::size(20, super::oracle::QUESTIONS_PER_WORLD);
    let mut world = World::new();
    // Cases from the same world are correlated, so at least 2000 are needed for both outcomes to be frequent.
    for case in 0..super::cases().max(2000) {
        if case.is_multiple_of(cases_per_world) {
            world = random::world(&mut rng);
        }
        let subject = random::asking(&mut rng);
        let resource = random::target(&mut rng);
        let question = Question {
            subject: &subject,
            action: rng.pick(ACTIONS).name,
            resource: &resource,
            context: Context {
                cap: None,
                ..random::context(&mut rng)
            },
            attributes: random::attributes(&mut rng, &tags),
        };
        let Explanation { decision, overruled } = explain(&world, &question);
        let mut without = world.clone();
        let mut only_removable = true;
        for by in &decision.determining {
            match by {
                PolicyRef::Binding(id) => without.remove_binding(*id),
                PolicyRef::Deny(id) => without.remove_deny(*id),
                PolicyRef::Boundary(id) => {
                    let mut principal = without.principal(*id).unwrap().clone();
                    principal.boundary = None;
                    without.put_principal(*id, principal);
                }
                PolicyRef::Platform("disabled-principal") => {
                    let id = subject.id().unwrap();
                    let mut principal = without.principal(id).unwrap().clone();
                    principal.disabled = false;
                    without.put_principal(id, principal);
                }
                PolicyRef::Platform(_) | PolicyRef::TokenScope => only_removable = false,
            }
        }
        let flipped = decide(&without, &question).allowed;
        if decision.allowed && only_removable {
            assert!(!flipped, "{question:?}");
            to_no += 1;
        }
        // If forbids overruled a permit, removing those forbids must allow the request.
        if !decision.allowed && !overruled.is_empty() {
            assert!(flipped, "{question:?}: {decision:?} {overruled:?}");
            to_yes += 1;
        }
    }
    assert!(to_no > 20 && to_yes > 10, "{to_no} {to_yes}");
}

#[test]
fn a_dry_run_shows_what_a_replaced_binding_granted() {
    let mut rng = Rng::new(super::seed(7));
    let mut losing = 0;
    for _ in 0..10 {
        let before = random::world(&mut rng);
        let context = random::context(&mut rng);
        let Some(old) = before.bindings().next() else {
            continue;
        };
        let dry_run = |change: Change| {
            let mut after = before.clone();
            after.apply(&change);
            difference(&before, &after, &[change], context)
        };
        // No caller has this name, so the replacement binding grants the old subjects nothing.
        let subject = Subject::Workload("unused".to_owned());
        let (replaced, is_complete) = dry_run(Change::PutBinding(Binding {
            subject,
            ..old.clone()
        }));
        let (lost, _) = dry_run(Change::RemoveBinding(old.id));
        assert!(
            !is_complete || lost.iter().all(|one| replaced.contains(one)),
            "{old:?}"
        );
        losing += usize::from(is_complete && !lost.is_empty());
    }
    assert!(losing > 0);
}

#[test]
fn a_dry_run_shows_every_difference() {
    let mut rng = Rng::new(super::seed(7));
    let mut differing = 0;
    // Each world takes two decisions for every subject, node and action.
    for _ in 0..test_env::size(2, 200) {
        let before = random::world(&mut rng);
        let change = random::change(&mut rng);
        let mut after = before.clone();
        after.apply(&change);
        let context = random::context(&mut rng);
        let mut brute = Vec::new();
        for subject in everybody(&before).union(&everybody(&after)) {
            for node in after.nodes() {
                for action in ACTIONS {
                    let ask = |world| may(world, subject, action.name, &node.as_resource(), context);
                    let allowed = ask(&after);
                    if ask(&before) != allowed {
                        let subject = subject.clone();
                        let action = action.name.to_owned();
                        brute.push(Access {
                            subject,
                            action,
                            node,
                            allowed,
                        });
                    }
                }
            }
        }
        brute.sort();
        differing += usize::from(!brute.is_empty());
        let (found, complete) = difference(&before, &after, std::slice::from_ref(&change), context);
        if complete {
            assert_eq!(found, brute, "{change:?}");
        } else {
            assert!(found.iter().all(|one| brute.contains(one)), "{change:?}");
        }
    }
    assert!(differing > 0);
}
