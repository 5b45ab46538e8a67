//! Snapshot test of the access matrix for every role, scope and action. Regenerate it with `UPDATE_EXPECT=1
//! cargo test -p iam-authz`, and review the diff before committing.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use std::fmt::Write as _;

use expect_test::expect_file;
use hearth_types::{BindingId, OrganisationId, PrincipalId, ProjectId};
use iam_authz::{
    ACTIONS, AuthenticatedBy, AuthzRequest, Binding, Context, Node, Organisation, Principal, PrincipalKind,
    Project, ResourceRef, Role, Subject, World, decide,
};
use uuid::Uuid;

const ORGANISATION: OrganisationId = OrganisationId::from_uuid(Uuid::from_u128(1));
const PROJECT: ProjectId = ProjectId::from_uuid(Uuid::from_u128(2));
/// A sibling of `PROJECT`. No request targets it.
const OTHER_PROJECT: ProjectId = ProjectId::from_uuid(Uuid::from_u128(3));
/// Users and their bindings get consecutive UUIDs from this value on.
const FIRST_USER_UUID: u128 = 100;
/// The width of the matrix's first column, which holds the action names.
const ACTION_WIDTH: usize = 26;

/// The user whose access one column of the matrix shows.
struct Column {
    name: String,
    /// The role and scope of the user's only binding.
    grant: Option<(Role, Node)>,
    disabled: bool,
}

fn columns() -> Vec<Column> {
    let mut columns = Vec::new();
    let scopes = [
        ("root", Node::Root),
        ("org", Node::Organisation(ORGANISATION)),
        ("proj", Node::Project(PROJECT)),
    ];
    for (scope, node) in scopes {
        for role in Role::ALL {
            columns.push(Column {
                name: format!("{scope}-{role}"),
                grant: Some((role, node)),
                disabled: false,
            });
        }
    }
    columns.push(Column {
        name: "other-admin".to_owned(),
        grant: Some((Role::Admin, Node::Project(OTHER_PROJECT))),
        disabled: false,
    });
    columns.push(Column {
        name: "unbound".to_owned(),
        grant: None,
        disabled: false,
    });
    columns.push(Column {
        name: "disabled-root-admin".to_owned(),
        grant: Some((Role::Admin, Node::Root)),
        disabled: true,
    });
    columns
}

/// Builds a world with one user per column. Returns it with each user's name and subject.
fn world() -> (World, Vec<(String, Subject)>) {
    let mut world = World::new();
    world.put_organisation(
        ORGANISATION,
        Organisation {
            name: "org".parse().unwrap(),
        },
    );
    for (id, name) in [(PROJECT, "here"), (OTHER_PROJECT, "there")] {
        let name = name.parse().unwrap();
        world.put_project(
            id,
            Project {
                name,
                organisation: ORGANISATION,
                folder: None,
            },
        );
    }
    let mut users = Vec::new();
    for (n, column) in (FIRST_USER_UUID..).zip(columns()) {
        let Column {
            name,
            grant,
            disabled,
        } = column;
        let id = PrincipalId::from_uuid(Uuid::from_u128(n));
        let subject = Subject::User(id);
        let principal = Principal {
            kind: PrincipalKind::User,
            name: name.parse().unwrap(),
            disabled,
            epoch: 0,
            project: None,
            boundary: None,
        };
        world.put_principal(id, principal);
        if let Some((role, node)) = grant {
            let id = BindingId::from_uuid(Uuid::from_u128(n));
            world.put_binding(Binding {
                id,
                subject: subject.clone(),
                role: role.into(),
                node,
                condition: None,
            });
        }
        users.push((name, subject));
    }
    (world, users)
}

#[test]
fn access_matrix_matches_snapshot() {
    let (world, users) = world();
    let child = ResourceRef::Child {
        project: PROJECT,
        kind: "vm",
        id: "x".to_owned(),
    };
    let targets = [
        ("on the root", ResourceRef::Root),
        ("on the organisation", ResourceRef::Organisation(ORGANISATION)),
        ("on the project", ResourceRef::Project(PROJECT)),
        ("on a resource of the project", child),
    ];
    let mut matrix = String::new();
    for (title, resource) in targets {
        writeln!(matrix, "{title}").unwrap();
        // The header has one line per user, indented so that the name starts above the user's column.
        for (column, (name, _)) in users.iter().enumerate() {
            let indent = " ".repeat(ACTION_WIDTH);
            let earlier_columns = "| ".repeat(column);
            writeln!(matrix, "{indent}{earlier_columns}{name}").unwrap();
        }
        // Each action has one row, with `x` for allowed and `.` for denied.
        for action in ACTIONS {
            let marks: Vec<&str> = users
                .iter()
                .map(|(_, subject)| {
                    let context = Context::new(AuthenticatedBy::Token);
                    let request = AuthzRequest::new(subject, action.name, &resource, context);
                    if decide(&world, &request).allowed {
                        "x"
                    } else {
                        "."
                    }
                })
                .collect();
            writeln!(matrix, "{:ACTION_WIDTH$}{}", action.name, marks.join(" ")).unwrap();
        }
        matrix.push('\n');
    }
    expect_file!["roles.txt"].assert_eq(&matrix);
}

/// The workload `operator/root` is a root shell on a cluster node. No other workload has access without a
/// binding.
#[test]
fn root_shell_must_authenticate_with_a_certificate() {
    let (world, _) = world();
    let is_allowed = |path: &str, authenticated_by| {
        let subject = Subject::Workload(path.to_owned());
        let context = Context::new(authenticated_by);
        let resource = ResourceRef::Project(PROJECT);
        decide(
            &world,
            &AuthzRequest::new(&subject, "vmc.vm.delete", &resource, context),
        )
        .allowed
    };
    assert!(is_allowed("operator/root", AuthenticatedBy::Certificate));
    assert!(!is_allowed("operator/root", AuthenticatedBy::Token));
    assert!(!is_allowed("operator/toor", AuthenticatedBy::Certificate));
    assert!(!is_allowed("service/plasmavmc", AuthenticatedBy::Certificate));
}
