//! Checks that every operation and every permission has a row in a permission table.

#![allow(clippy::unwrap_used, reason = "tests")]

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use access_test::table::Requirement;
use access_test::{Operations, SERVICES, Service, Table};
use iam_client::Role;

/// Permissions that appear in a service's source but cannot be tested by a row, as (service, permission,
/// reason).
const UNTESTABLE_PERMISSIONS: &[(&str, &str, &str)] = &[
    ("aegis", "iam.role.list", "everyone has it"),
    (
        "flashdns",
        "cluster.health.get",
        "is checked only for certificates",
    ),
    (
        "plasmavmc",
        "db.key.read",
        "needs a whole node; see tests/functional/backup_options.rs",
    ),
    (
        "plasmavmc",
        "cluster.health.get",
        "is checked only for certificates",
    ),
    ("plasmavmc", "vmc.image.list", "everyone has it"),
];

/// Permissions that roles can hold, but that guard no operation.
const UNUSED_PERMISSIONS: &[&str] = &[
    "iam.binding.get",
    "iam.folder.list",
    "iam.group.get",
    "iam.organisation.get",
    "iam.organisation.list",
    "iam.organisation.update",
];

fn repo_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..")
}

/// Returns the names of all permissions, which are also called actions. The admin role holds every one.
fn actions() -> impl Iterator<Item = &'static str> {
    Role::Admin.actions().map(|action| action.name)
}

/// Returns the permissions for which the service's table tests that a caller without them is refused.
fn tested_actions(service: Service) -> BTreeSet<String> {
    let mut tested = BTreeSet::new();
    for row in Table::load(service).test_rows() {
        if let Requirement::User { permissions, .. } = &row.requirement {
            let enforced = permissions
                .iter()
                .filter(|permission| permission.refusal_status.is_some());
            tested.extend(enforced.map(|permission| permission.action.clone()));
        }
    }
    tested
}

/// Appends the contents of the Rust files below `path` to `sources`, without their unit tests.
fn read_sources(path: &Path, sources: &mut String) {
    if path.is_dir() {
        for entry in path.read_dir().unwrap() {
            read_sources(&entry.unwrap().path(), sources);
        }
    } else if path.extension().is_some_and(|extension| extension == "rs") {
        let text = std::fs::read_to_string(path).unwrap();
        sources.push_str(text.split("#[cfg(test)]\nmod tests {").next().unwrap());
    }
}

/// Returns the permissions that appear as string literals in any crate of the service.
fn named_actions(service: Service) -> BTreeSet<&'static str> {
    let mut sources = String::new();
    let server = repo_root().join(service.server);
    for entry in server.parent().unwrap().read_dir().unwrap() {
        let path = entry.unwrap().path();
        // Skip the two crates that define and evaluate the permissions of all services.
        if !path.ends_with("iam-authz") && !path.ends_with("iam-client") {
            read_sources(&path.join("src"), &mut sources);
        }
    }
    // Splitting at quotes also yields the code between literals, but none of that equals a permission's name.
    let literals: BTreeSet<&str> = sources.split('"').collect();
    actions().filter(|action| literals.contains(action)).collect()
}

#[test]
fn every_openapi_document_has_a_table() {
    let documents = repo_root().join("openapi").read_dir().unwrap();
    let documents: BTreeSet<_> = documents
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect();
    let services = SERVICES.map(|service| format!("{}.json", service.name));
    assert_eq!(documents, BTreeSet::from(services));
}

#[test]
fn every_operation_has_a_row() {
    for service in SERVICES {
        let table = Table::load(service);
        let tested: BTreeSet<&str> = table.test_rows().map(|row| row.operation.as_str()).collect();
        let operations = Operations::load(service);
        let missing: Vec<&str> = operations.ids().filter(|id| !tested.contains(id)).collect();
        assert!(
            missing.is_empty(),
            "add rows to {}/tests/permissions.txt for {missing:?}",
            service.server
        );
    }
}

#[test]
fn every_permission_that_a_service_names_has_a_row_in_its_table() {
    for service in SERVICES {
        let tested = tested_actions(service);
        let mut missing = named_actions(service);
        missing.retain(|action| !tested.contains(*action));
        let exempt = UNTESTABLE_PERMISSIONS
            .iter()
            .filter(|(name, ..)| *name == service.name);
        let exempt: BTreeSet<&str> = exempt.map(|(_, action, _)| *action).collect();
        assert_eq!(
            missing, exempt,
            "permissions without a row in {}/tests/permissions.txt",
            service.server
        );
    }
}

#[test]
fn every_permission_is_checked_by_a_service() {
    let named: BTreeSet<&str> = SERVICES.into_iter().flat_map(named_actions).collect();
    let unchecked: Vec<&str> = actions().filter(|action| !named.contains(action)).collect();
    assert_eq!(unchecked, UNUSED_PERMISSIONS);
}
