//! Checks the current tree against the baseline of every release. The submodules also inject breaking
//! changes, to show that each check can fail.
//!
//! The command lines are checked in the programs' own tests, and the configuration keys in `hearth-tests`.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

mod planted;
mod stored;
mod tolerance;

use std::path::{Path, PathBuf};

use api_baseline::{RELEASES, assert_compatible, baseline, breaks, grpc, openapi, rust_api, unlisted};

fn repo_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..")
}

#[test]
fn rest_apis_are_backward_compatible() {
    for directory in RELEASES.map(|release| api_baseline::directory(release).join("openapi")) {
        for service in &openapi::services(&directory).unwrap() {
            let old = openapi::load(&directory, service).unwrap();
            let new = openapi::load(&repo_root().join("openapi"), service).unwrap();
            assert_compatible(&openapi::breaks(&old, &new));
        }
    }
}

#[test]
fn grpc_apis_are_backward_compatible() {
    let current = grpc::describe(&repo_root().join("proto")).unwrap();
    assert_compatible(&breaks("grpc", &current).unwrap());
}

#[test]
fn client_crates_are_backward_compatible() {
    let current = rust_api::describe(&repo_root(), &rust_api::CLIENTS).unwrap();
    assert_compatible(&breaks("clients", &current).unwrap());
}

#[test]
fn json_and_routes_without_a_schema_are_backward_compatible() {
    for (name, sources) in unlisted::AREAS {
        let current = unlisted::describe(&repo_root(), sources).unwrap();
        for release in RELEASES {
            assert_compatible(&baseline(release, name).unwrap().breaks_ignoring_names(&current));
        }
    }
}
