//! Randomized tests: searches match brute force, explanations name the deciding policies, and dry runs report
//! every difference.
//!
//! A `World` holds all authorization records. `seed(n)` is `n` unless the `SEED` variable overrides it, and
//! `test_env::size(a, b)` is `a` in a normal run and `b` in a full run.

use std::collections::BTreeSet;

use super::random::{self, Rng};
use crate::world::subject_of;
use crate::*;

/// Returns the subjects that a search considers: all principals, a node's root shell, and the workloads that
/// have a binding.
fn all_subjects(world: &World) -> BTreeSet<Subject> {
    let mut subjects: BTreeSet<Subject> = world
        .principals()
        .map(|(id, principal)| subject_of(principal, id))
        .collect();
    subjects.insert(Subject::Workload("operator/root".to_owned()));
    subjects.extend(
        world
            .bindings()
            .map(|binding| binding.subject.clone())
            .filter(|subject| matches!(subject, Subject::Workload(_))),
    );
    subjects
}

/// Returns `context` with the authentication method that a search assumes for `subject`.
fn context_for_subject(subject: &Subject, context: Context) -> Context {
    let authenticated_by = match subject {
        Subject::Workload(_) => AuthenticatedBy::Certificate,
        _ => AuthenticatedBy::Token,
    };
    Context {
        authenticated_by,
        ..context
    }
}

fn is_allowed(
    world: &World,
    subject: &Subject,
    action: &str,
    resource: &ResourceRef,
    context: Context,
) -> bool {
    let context = context_for_subject(subject, context);
    decide(world, &AuthzRequest::new(subject, action, resource, context)).allowed
}

#[test]
fn searches_equal_brute_force() {
    let mut rng = Rng::new(super::seed(3));
    for _ in 0..super::case_count() / 100 {
        let world = random::world(&mut rng);
        let context = random::context(&mut rng);
        let no_attributes = Attributes::default();

        // Who may perform an action on a resource?
        for _ in 0..3 {
            let action = rng.pick(ACTIONS).name;
            let resource = random::target(&mut rng);
            let expected: BTreeSet<Subject> = all_subjects(&world)
                .into_iter()
                .filter(|subject| is_allowed(&world, subject, action, &resource, context))
                .collect();
            assert_eq!(
                allowed_subjects(&world, action, &resource, context, no_attributes),
                expected,
                "{action} {resource}"
            );
        }

        // Which actions may a subject perform on a resource?
        let subject = random::caller(&mut rng);
        let resource = random::target(&mut rng);
        let expected: Vec<&str> = ACTIONS
            .iter()
            .map(|action| action.name)
            .filter(|action| is_allowed(&world, &subject, action, &resource, context))
            .collect();
        assert_eq!(
            allowed_actions(&world, &subject, &resource, context, no_attributes),
            expected,
            "{subject} {resource}"
        );

        // In which scopes may the same subject perform an action?
        let action = rng.pick(ACTIONS).name;
        let expected: Vec<Node> = world
            .nodes()
            .filter(|node| is_allowed(&world, &subject, action, &node.as_resource(), context))
            .collect();
        assert_eq!(
            allowed_scopes(&world, &subject, action, context),
            expected,
            "{subject} {action}"
        );
    }
}

#[test]
fn removing_the_determining_policies_flips_the_decision() {
    let mut rng = Rng::new(super::seed(5));
    let tags = random::all_tags();
    let mut flipped_to_deny = 0;
    let mut flipped_to_allow = 0;
    // Building a world costs far more than a decision, so several cases share one world.
    let cases_per_world = test_env::size(20, super::oracle::REQUESTS_PER_WORLD);
    let mut world = World::new();
    // Cases from the same world are correlated, so at least 2000 are needed for both outcomes to be frequent.
    for case in 0..super::case_count().max(2000) {
        if case.is_multiple_of(cases_per_world) {
            world = random::world(&mut rng);
        }
        let subject = random::caller(&mut rng);
        let resource = random::target(&mut rng);
        let request = AuthzRequest {
            subject: &subject,
            action: rng.pick(ACTIONS).name,
            resource: &resource,
            context: Context {
                // A token's cap is not a record, so it could not be removed from the world below.
                cap: None,
                ..random::context(&mut rng)
            },
            attributes: random::attributes(&mut rng, &tags),
        };
        let Explanation { decision, overruled } = explain(&world, &request);

        // Remove the determining policies, and decide again.
        let mut reduced_world = world.clone();
        let mut were_all_removed = true;
        for policy in &decision.determining {
            match policy {
                PolicyRef::Binding(id) => reduced_world.remove_binding(*id),
                PolicyRef::Deny(id) => reduced_world.remove_deny(*id),
                PolicyRef::Boundary(id) => {
                    let mut principal = reduced_world.principal(*id).unwrap().clone();
                    principal.boundary = None;
                    reduced_world.put_principal(*id, principal);
                }
                PolicyRef::Platform("disabled-principal") => {
                    let id = subject.id().unwrap();
                    let mut principal = reduced_world.principal(id).unwrap().clone();
                    principal.disabled = false;
                    reduced_world.put_principal(id, principal);
                }
                // These policies are not records, so they cannot be removed.
                PolicyRef::Platform(_) | PolicyRef::TokenScope => were_all_removed = false,
            }
        }
        let allowed_after = decide(&reduced_world, &request).allowed;
        // Without the permits that allowed it, the request must be denied.
        if decision.allowed && were_all_removed {
            assert!(!allowed_after, "{request:?}");
            flipped_to_deny += 1;
        }
        // If forbids overruled a permit, removing those forbids must allow the request.
        if !decision.allowed && !overruled.is_empty() {
            assert!(allowed_after, "{request:?}: {decision:?} {overruled:?}");
            flipped_to_allow += 1;
        }
    }
    // The test proves nothing unless both directions occurred often enough.
    assert!(
        flipped_to_deny > 20 && flipped_to_allow > 10,
        "{flipped_to_deny} {flipped_to_allow}"
    );
}

/// Giving a binding to another subject takes the same access away as removing the binding does, so the dry
/// run of the replacement must report all of those losses.
#[test]
fn a_dry_run_shows_what_a_replaced_binding_granted() {
    let mut rng = Rng::new(super::seed(7));
    let mut runs_with_losses = 0;
    for _ in 0..10 {
        let before = random::world(&mut rng);
        let context = random::context(&mut rng);
        let Some(old) = before.bindings().next() else {
            continue;
        };
        let dry_run = |change: Change| {
            let mut after = before.clone();
            after.apply(&change);
            access_changes(&before, &after, &[change], context)
        };
        // No caller has this name, so the replacement binding grants the old subjects nothing.
        let replacement = Binding {
            subject: Subject::Workload("unused".to_owned()),
            ..old.clone()
        };
        let (changed_by_replacement, is_complete) = dry_run(Change::PutBinding(replacement));
        let (lost_by_removal, _) = dry_run(Change::RemoveBinding(old.id));
        // A dry run that stopped at its size limit may omit any difference.
        if !is_complete {
            continue;
        }
        assert!(
            lost_by_removal
                .iter()
                .all(|access| changed_by_replacement.contains(access)),
            "{old:?}"
        );
        if !lost_by_removal.is_empty() {
            runs_with_losses += 1;
        }
    }
    assert!(runs_with_losses > 0);
}

#[test]
fn a_dry_run_shows_every_difference() {
    let mut rng = Rng::new(super::seed(7));
    let mut runs_with_differences = 0;
    // Few worlds are tried, because brute force takes two decisions for every subject, scope and action.
    for _ in 0..test_env::size(2, 200) {
        let before = random::world(&mut rng);
        let change = random::change(&mut rng);
        let mut after = before.clone();
        after.apply(&change);
        let context = random::context(&mut rng);

        // Find the differences by brute force.
        let mut expected = Vec::new();
        for subject in all_subjects(&before).union(&all_subjects(&after)) {
            for node in after.nodes() {
                for action in ACTIONS {
                    let is_allowed_in =
                        |world| is_allowed(world, subject, action.name, &node.as_resource(), context);
                    let allowed = is_allowed_in(&after);
                    if is_allowed_in(&before) != allowed {
                        let subject = subject.clone();
                        let action = action.name.to_owned();
                        expected.push(AccessChange {
                            subject,
                            action,
                            node,
                            allowed,
                        });
                    }
                }
            }
        }
        expected.sort();
        if !expected.is_empty() {
            runs_with_differences += 1;
        }

        let (actual, is_complete) = access_changes(&before, &after, std::slice::from_ref(&change), context);
        if is_complete {
            assert_eq!(actual, expected, "{change:?}");
        } else {
            // The dry run stopped at its size limit, but what it did report must be correct.
            assert!(
                actual.iter().all(|access| expected.contains(access)),
                "{change:?}"
            );
        }
    }
    assert!(runs_with_differences > 0);
}
