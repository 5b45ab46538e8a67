//! The current tree against the baseline, and planted breaks that show that each check can fail.
//!
//! The command lines are checked in the programs' own tests, and the configuration keys in `hearth-tests`.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

mod planted;

use std::path::{Path, PathBuf};

use api_baseline::{assert_compatible, baseline, grpc, openapi, rust_api, unlisted};

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..")
}

#[test]
fn rest_apis_keep_the_baseline() {
    for service in openapi::SERVICES {
        let old = openapi::load(&api_baseline::directory().join("openapi"), service).unwrap();
        let new = openapi::load(&root().join("openapi"), service).unwrap();
        assert_compatible(&openapi::breaks(&old, &new));
    }
}

#[test]
fn grpc_apis_keep_the_baseline() {
    let current = grpc::describe(&root().join("proto")).unwrap();
    assert_compatible(&baseline("grpc").unwrap().breaks(&current));
}

#[test]
fn client_crates_keep_the_baseline() {
    let current = rust_api::describe(&root(), &rust_api::CLIENTS).unwrap();
    assert_compatible(&baseline("clients").unwrap().breaks(&current));
}

#[test]
fn json_and_routes_without_a_schema_keep_the_baseline() {
    for (name, sources) in unlisted::AREAS {
        let current = unlisted::describe(&root(), sources).unwrap();
        assert_compatible(&baseline(name).unwrap().breaks_ignoring_names(&current));
    }
}
