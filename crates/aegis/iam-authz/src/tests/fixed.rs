//! Example-based tests of schema validation, decisions and the limits of the entity graph.
//!
//! A `World` holds the entity graph and its policies. Helpers such as `group_id(n)` return a fixed ID for
//! each number.

use cedar_policy::{Schema, ValidationMode, Validator};

use super::random::{binding_id, deny_id, folder_id, group_id, organisation_id, principal_id, project_id};
use crate::engine::{APPLICATION_ACTION, ENGINE, compile_binding, compile_boundary, compile_deny};
use crate::*;

fn condition_with_all_clauses() -> Condition {
    let json = r#"{"not_before_s":1,"not_after_s":2,"hours":{"from":0,"until":60},
        "networks":["10.0.0.0/8","2001:db8::/32","2001:db8::8000/120"],"mfa_within_s":60,"name_prefix":"web-",
        "tags":{"env":"dev"},"not_tags":{"env":"prod"}}"#;
    serde_json::from_str(json).unwrap()
}

/// Returns [`SCHEMA`] with a declaration for each role and action. Cedar models a role as an action group,
/// and an action is a member of every role that grants it.
fn schema_with_actions() -> Schema {
    let role_declarations: String = Role::ALL
        .iter()
        .map(|role| format!("action \"role/{role}\";\n"))
        .collect();
    // This single Cedar action stands for all permissions that applications define.
    let application_action = Action {
        name: APPLICATION_ACTION,
        min_role: Role::Admin,
        mutates: true,
        granted_to_everyone: false,
    };
    let action_declarations: String = ACTIONS
        .iter()
        .chain([&application_action])
        .map(|action| {
            let mut parents: Vec<String> = Role::ALL
                .iter()
                .filter(|role| action.min_role <= **role)
                .map(|role| format!("\"role/{role}\""))
                .collect();
            if action.granted_to_everyone {
                parents.push("\"everyone\"".to_owned());
            }
            format!(
                "action \"{}\" in [{}] appliesTo {{ principal: [User, ServiceAccount, Workload], \
                 resource: [Root, Organisation, Folder, Project, Resource], context: Request }};\n",
                action.name,
                parents.join(", ")
            )
        })
        .collect();
    let text = format!(
        "{SCHEMA}\nnamespace Iam {{\naction \"everyone\";\n{role_declarations}{action_declarations}}}\n"
    );
    // Cedar allows a namespace to be declared only once. `SCHEMA` ends with the closing brace of its own
    // `Iam` block, so removing that brace and the second opening line merges the two blocks.
    let seam = "}\n\nnamespace Iam {\n";
    let text = text.replacen(seam, "", 1);
    let (schema, _) = Schema::from_cedarschema_str(&text).unwrap();
    schema
}

#[test]
fn policies_validate_strictly_against_the_schema() {
    let schema = schema_with_actions();

    // Compile one policy of each kind: a conditional binding, two deny policies and a permission boundary.
    let mut policies = ENGINE.base().clone();
    let subject = Subject::Group(group_id(0));
    let node = Node::Folder(folder_id(0));
    let binding = Binding {
        id: binding_id(0),
        subject: subject.clone(),
        role: Role::Viewer.into(),
        node,
        condition: None,
    };
    policies
        .add(compile_binding(&binding, &condition_with_all_clauses()).unwrap())
        .unwrap();
    let deny = Deny {
        id: deny_id(0),
        node,
        actions: vec!["vmc.*".to_owned()],
        subjects: vec![subject.clone()],
        except: vec![subject],
        unless: Some(condition_with_all_clauses()),
    };
    policies.add(compile_deny(&deny)).unwrap();
    let deny_without_actions = Deny {
        actions: Vec::new(),
        id: deny_id(1),
        ..deny
    };
    policies.add(compile_deny(&deny_without_actions)).unwrap();
    let boundary = Cap {
        role: Role::Viewer.into(),
        node,
    };
    let user_id = principal_id(0);
    let boundary_policy = compile_boundary(&Subject::User(user_id), user_id, &boundary);
    policies.add(boundary_policy).unwrap();

    let result = Validator::new(schema).validate(&policies, ValidationMode::Strict);
    let findings: Vec<String> = result.validation_errors().map(ToString::to_string).collect();
    assert!(findings.is_empty(), "{findings:#?}");
    // `compile_deny` must not have fallen back to the forbid-all policy that it uses when compilation fails.
    assert!(
        !compile_deny(&deny_without_actions)
            .to_string()
            .contains("forbid(principal, action, resource);")
    );
}

fn add_user(world: &mut World, n: u64) -> Subject {
    let principal = Principal {
        kind: PrincipalKind::User,
        name: format!("u{n}").parse().unwrap(),
        disabled: false,
        epoch: 0,
        project: None,
        boundary: None,
    };
    world.put_principal(principal_id(n), principal);
    Subject::User(principal_id(n))
}

/// Returns a world without projects whose only principal, user 0, is an administrator of the root.
fn world_with_root_admin() -> (World, Subject) {
    let mut world = World::new();
    let subject = add_user(&mut world, 0);
    world.put_binding(Binding {
        id: binding_id(0),
        subject: subject.clone(),
        role: Role::Admin.into(),
        node: Node::Root,
        condition: None,
    });
    (world, subject)
}

#[test]
fn an_unknown_principal_resource_or_action_is_denied() {
    let (world, subject) = world_with_root_admin();
    let is_allowed = |subject: &Subject, action: &str, resource: &ResourceRef| {
        let context = Context::new(AuthenticatedBy::Token);
        decide(&world, &AuthzRequest::new(subject, action, resource, context)).allowed
    };
    assert!(is_allowed(&subject, "iam.user.create", &ResourceRef::Root));
    assert!(!is_allowed(&subject, "iam.user.levitate", &ResourceRef::Root));
    let unknown_project = ResourceRef::Project(project_id(9));
    assert!(!is_allowed(&subject, "vmc.vm.get", &unknown_project));
    // The same ID with another principal kind is a different principal.
    let account = Subject::ServiceAccount(principal_id(0));
    assert!(!is_allowed(&account, "iam.user.create", &ResourceRef::Root));
    // Every known principal may list images. An unknown user may not, and a group is never a caller.
    let unknown_user = Subject::User(principal_id(1));
    assert!(!is_allowed(&unknown_user, "vmc.image.list", &ResourceRef::Root));
    let group = Subject::Group(principal_id(0));
    assert!(!is_allowed(&group, "vmc.image.list", &ResourceRef::Root));
}

/// Checks each kind of condition clause with a context that satisfies it and with one that lacks the value.
#[test]
fn missing_context_neither_satisfies_a_binding_nor_lifts_a_deny() {
    let tags = std::collections::BTreeMap::from([("env".to_owned(), "dev".to_owned())]);
    let mut full_context = Context::new(AuthenticatedBy::Token);
    full_context.time_s = Some(1000);
    full_context.source = Some("10.1.2.3".parse().unwrap());
    full_context.mfa_age_s = Some(10);
    let known_attributes = Attributes {
        name: Some("web-1"),
        tags: Some(&tags),
    };
    for json in [
        r#"{"not_before_s":1000}"#,
        r#"{"not_after_s":1001}"#,
        // The time 1000 s is in minute 16 of the day.
        r#"{"hours":{"from":16,"until":17}}"#,
        r#"{"networks":["10.1.0.0/16"]}"#,
        r#"{"mfa_within_s":10}"#,
        r#"{"name_prefix":"web-"}"#,
        r#"{"tags":{"env":"dev"}}"#,
        r#"{"not_tags":{"env":"prod"}}"#,
    ] {
        let condition: Condition = serde_json::from_str(json).unwrap();
        let (mut world, admin) = world_with_root_admin();
        let is_allowed = |world: &World, subject: &Subject, context, attributes| {
            let resource = &ResourceRef::Root;
            let request = AuthzRequest {
                subject,
                action: "vmc.node.update",
                resource,
                context,
                attributes,
            };
            decide(world, &request).allowed
        };
        let empty_context = Context::new(AuthenticatedBy::Token);
        let no_attributes = Attributes::default();

        // The condition restricts a binding.
        let ada = add_user(&mut world, 1);
        world.put_binding(Binding {
            id: binding_id(1),
            subject: ada.clone(),
            role: Role::Admin.into(),
            node: Node::Root,
            condition: Some(condition.clone()),
        });
        assert!(
            is_allowed(&world, &ada, full_context, known_attributes),
            "{json} should grant access"
        );
        assert!(
            !is_allowed(&world, &ada, empty_context, no_attributes),
            "{json} needs context"
        );

        // The same condition lifts a deny policy.
        world.put_deny(Deny {
            id: deny_id(0),
            node: Node::Root,
            actions: vec!["vmc.*".to_owned()],
            subjects: vec![admin.clone()],
            except: Vec::new(),
            unless: Some(condition),
        });
        assert!(
            is_allowed(&world, &admin, full_context, known_attributes),
            "{json} should lift the deny"
        );
        assert!(
            !is_allowed(&world, &admin, empty_context, no_attributes),
            "{json} must not lift the deny without context"
        );
    }
}

#[test]
fn deny_all_blocks_admins_but_not_the_root_shell_or_its_own_deletion() {
    let (mut world, admin) = world_with_root_admin();
    world.put_deny(Deny {
        id: deny_id(0),
        node: Node::Root,
        actions: vec!["*".to_owned()],
        subjects: Vec::new(),
        except: Vec::new(),
        unless: None,
    });
    let is_allowed = |subject: &Subject, action: &str, authenticated_by| {
        decide(
            &world,
            &AuthzRequest::new(
                subject,
                action,
                &ResourceRef::Root,
                Context::new(authenticated_by),
            ),
        )
        .allowed
    };
    assert!(!is_allowed(&admin, "iam.user.create", AuthenticatedBy::Token));
    assert!(is_allowed(&admin, "iam.deny.delete", AuthenticatedBy::Token));

    // The root shell of a cluster node is the break-glass identity, but only with its certificate.
    let root_shell = Subject::Workload("operator/root".to_owned());
    assert!(is_allowed(
        &root_shell,
        "iam.user.create",
        AuthenticatedBy::Certificate
    ));
    assert!(!is_allowed(
        &root_shell,
        "iam.user.create",
        AuthenticatedBy::Token
    ));
}

#[test]
fn group_cycles_and_deep_nesting_are_rejected() {
    let mut world = World::new();
    let group = |n: u64, members: Vec<Subject>| Group {
        name: format!("g{n}").parse().unwrap(),
        members,
    };
    let subgroup = |n: u64| Subject::Group(group_id(n));
    world.put_group(group_id(0), group(0, Vec::new()));
    assert!(
        world
            .check_group(group_id(0), &group(0, vec![subgroup(0)]))
            .is_err(),
        "a group must not contain itself"
    );

    // Nest a user in g0, g0 in g1, and so on up to the limit. The user does not count as a level.
    world.put_group(group_id(0), group(0, vec![Subject::User(principal_id(0))]));
    for n in 1..MAX_GROUP_DEPTH as u64 {
        let outer = group(n, vec![subgroup(n - 1)]);
        world.check_group(group_id(n), &outer).unwrap();
        world.put_group(group_id(n), outer);
    }
    let beyond_limit = MAX_GROUP_DEPTH as u64;
    let too_deep = group(beyond_limit, vec![subgroup(beyond_limit - 1)]);
    assert!(
        world.check_group(group_id(beyond_limit), &too_deep).is_err(),
        "too deep"
    );

    // g3 contains g0 through g2 and g1, so adding g3 to g0 closes a cycle.
    let cyclic_group = group(0, vec![subgroup(3), Subject::User(principal_id(0))]);
    assert_eq!(
        world.check_group(group_id(0), &cyclic_group),
        Err(GraphError::Cycle(cyclic_group.name.clone()))
    );
}

#[test]
fn invalid_folder_parents_and_deep_nesting_are_rejected() {
    let mut world = World::new();
    for n in 0..2 {
        world.put_organisation(
            organisation_id(n),
            Organisation {
                name: format!("o{n}").parse().unwrap(),
            },
        );
    }
    let folder = |n: u64, parent| Folder {
        name: format!("f{n}").parse().unwrap(),
        parent,
    };

    // Nest f1 in f0, f2 in f1, and so on up to the limit.
    let first_organisation = Node::Organisation(organisation_id(0));
    world.put_folder(folder_id(0), folder(0, first_organisation));
    for n in 1..MAX_FOLDER_DEPTH as u64 {
        let next = folder(n, Node::Folder(folder_id(n - 1)));
        world.check_folder(folder_id(n), &next).unwrap();
        world.put_folder(folder_id(n), next);
    }
    let beyond_limit = MAX_FOLDER_DEPTH as u64;
    let deepest_folder = Node::Folder(folder_id(beyond_limit - 1));
    let second_organisation = Node::Organisation(organisation_id(1));
    assert!(
        world.chain(deepest_folder).is_some(),
        "the deepest folder should resolve"
    );

    // Each case is a folder's number and a parent that the folder must not get.
    for (n, parent) in [
        // One level too deep.
        (beyond_limit, deepest_folder),
        // Inside its own subfolder.
        (0, Node::Folder(folder_id(3))),
        // Outside its organisation.
        (0, second_organisation),
        (0, Node::Root),
    ] {
        assert!(
            world.check_folder(folder_id(n), &folder(n, parent)).is_err(),
            "{n} in {parent}"
        );
    }

    // When a folder moves, its subfolders count towards the depth limit. Moving f0 into a new top-level
    // folder would push the deepest folder one level too deep.
    let unused_number = 50;
    world.put_folder(
        folder_id(unused_number),
        folder(unused_number, first_organisation),
    );
    let moved = folder(0, Node::Folder(folder_id(unused_number)));
    assert!(world.check_folder(folder_id(0), &moved).is_err());
}
