//! Tests that a lost store or key is reported as missing and never silently recreated.
//!
//! A *store* is the data of one process. The node *records* each store that has been created, in
//! `conf/.stores/`, to tell a lost store from a first start.

use std::fs;
use std::path::Path;
use std::time::SystemTime;

use hearth_node::{Layout, NodeError, NodeSpec, pki};
use hearth_service::incarnation::Incarnation;
use hearth_service::pki::Authority;
use hearth_service::tls::Identity;

/// Creates a single-machine node in `dir` that has its configuration files, but no stores or keys yet.
fn new_node(dir: &Path) -> Layout {
    let mut spec = crate::load(&crate::unpack(crate::SINGLE_MACHINE_CONF)).spec;
    spec.local_nodes = 1;
    spec.local_members = 1;
    let layout = Layout::new(dir, spec).unwrap();
    layout.sync().unwrap();
    layout
}

fn create_file(path: &Path) {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, "data").unwrap();
}

#[test]
fn any_missing_part_of_a_recorded_store_is_reported_until_the_loss_is_accepted() {
    for (name, files) in [
        ("chainfire-1", &["raft/file", "state/file"][..]),
        ("flaredb-1", &["raft/file", "state/file", "store"]),
        ("plasmavmc", &["images/file"]),
    ] {
        let data = tempfile::tempdir().unwrap();
        let layout = new_node(data.path());
        let process = layout.process(name).unwrap();
        let dir = layout.state_dir(name);
        let create_store = || files.iter().for_each(|file| create_file(&dir.join(file)));
        layout.record_stores().unwrap();
        assert_eq!(layout.missing_store(&process), None, "{name} is new");

        // Accepting a loss leaves a complete store alone.
        create_store();
        layout.record_stores().unwrap();
        layout.accept_loss(&process).unwrap();
        assert!(
            dir.join(files[0]).exists(),
            "nothing is lost, so nothing is moved"
        );

        // The loss of any one file is reported.
        for file in files {
            assert_eq!(layout.missing_store(&process), None);
            fs::remove_file(dir.join(file)).unwrap();
            assert!(layout.missing_store(&process).is_some(), "{name} without {file}");
            create_store();
        }

        // Simulate an unmounted or newly formatted file system.
        fs::remove_dir_all(&dir).unwrap();
        fs::create_dir_all(dir.join("lost+found")).unwrap();
        assert_eq!(layout.missing_stores().len(), 1);
        layout.accept_loss(&process).unwrap();
        assert_eq!(layout.missing_stores(), []);
    }
}

#[test]
fn a_partial_unrecorded_store_is_detected_and_its_files_are_preserved() {
    for (name, file) in [
        ("chainfire-1", "raft/1.raftlog"),
        ("chainfire-1", "state/file"),
        ("chainfire-1", "reserve"),
        ("flaredb-1", "raft/1.raftlog"),
        ("flaredb-1", "rules"),
    ] {
        let data = tempfile::tempdir().unwrap();
        let layout = new_node(data.path());
        let process = layout.process(name).unwrap();
        create_file(&layout.state_dir(name).join(file));
        assert!(
            layout.missing_store(&process).is_some(),
            "{name} with only {file}"
        );
        layout.accept_loss(&process).unwrap();
        assert_eq!(layout.missing_store(&process), None);
        // The leftover file was moved into a subdirectory, which is now the only entry.
        let mut entries = fs::read_dir(layout.state_dir(name)).unwrap();
        let archive_dir = entries.next().unwrap().unwrap();
        assert!(archive_dir.path().join(file).exists());
    }
}

#[test]
fn each_missing_key_is_reported() {
    let data = tempfile::tempdir().unwrap();
    let layout = new_node(data.path());
    let keys = ["ca.crt", "seal.key", "dns-seal.key"];
    for key in keys {
        keys.iter().for_each(|key| create_file(&layout.pki(key)));
        assert_eq!(layout.missing_keys(), None);
        fs::remove_file(layout.pki(key)).unwrap();
        assert!(layout.missing_keys().unwrap().cause.ends_with(key));
    }
}

#[test]
fn any_sign_of_an_earlier_release_run_makes_an_absent_store_count_as_missing() {
    for sign_of_run in [
        "admin-credentials",
        "aegis",
        "run/started",
        "log/supervisor.log",
        "run/chainfire-1.toml",
    ] {
        let data = tempfile::tempdir().unwrap();
        let layout = new_node(data.path());
        let process = layout.process("flaredb-1").unwrap();
        // An earlier release kept no records.
        fs::remove_dir_all(data.path().join("conf/.stores")).unwrap();
        assert_eq!(layout.missing_store(&process), None);
        create_file(&data.path().join(sign_of_run));
        assert!(layout.missing_store(&process).is_some(), "{sign_of_run}");
        layout.record_stores().unwrap();
        assert!(
            layout.missing_store(&process).is_some(),
            "{sign_of_run}, once recorded"
        );
    }
}

#[test]
fn only_a_joined_member_without_leftover_files_may_start_empty() {
    for (fixture, may_start_empty) in [
        (crate::SINGLE_MACHINE_CONF, false),
        (crate::JOINED_NODE_CONF, true),
    ] {
        let data = crate::unpack(fixture);
        let layout = crate::load(&data);
        let member = layout.processes_of("chainfire").remove(0);
        // This file shows that the node has run, so its absent store counts as missing.
        create_file(&data.path().join("run/started"));
        assert_eq!(
            layout.missing_store(&member).unwrap().may_start_empty,
            may_start_empty
        );
        // A leftover Raft log shows that only a part of the store is lost.
        create_file(&layout.state_dir(&member.name).join("raft/1.raftlog"));
        assert!(!layout.missing_store(&member).unwrap().may_start_empty);
    }
}

#[test]
fn an_unreadable_directory_is_not_empty() {
    let data = tempfile::tempdir().unwrap();
    let path = data.path().join("store");
    assert!(hearth_node::stored::is_empty(&path));
    // A file cannot be listed, so it stands in for an unreadable directory.
    create_file(&path);
    assert!(!hearth_node::stored::is_empty(&path));
}

/// A cluster rejects a removed machine by the machine name in its certificates. If renewal changed that
/// name, the removed machine would be accepted again.
#[test]
fn a_renewed_certificate_keeps_its_machine_name() {
    let data = tempfile::tempdir().unwrap();
    let mut layout = new_node(data.path());
    layout.spec.address = Some([192, 0, 2, 1].into());
    let authority = Authority::create(&layout.spec.domain, SystemTime::now()).unwrap();
    fs::create_dir_all(data.path().join("pki")).unwrap();
    fs::write(layout.pki("ca.crt"), authority.cert_pem()).unwrap();
    fs::write(layout.pki("ca.key"), authority.key_pem()).unwrap();
    pki::issue_operator_certificate(&layout, "removed-1").unwrap();
    let operator_identity = |layout: &Layout| Identity::load(&layout.tls("root")).unwrap();
    let assert_lapsed_and_renew = |layout: &Layout| {
        assert!(pki::is_lapsed(layout, &operator_identity(layout)));
        pki::renew_lapsed(layout).unwrap();
        assert!(!pki::is_lapsed(layout, &operator_identity(layout)));
        assert_eq!(operator_identity(layout).names().machine(), Some("removed-1"));
    };

    // A certificate lapses, which means that peers reject it, if it lacks the node's current address.
    layout.spec.address = Some([192, 0, 2, 2].into());
    assert_lapsed_and_renew(&layout);

    // It also lapses when the cluster is restored from a backup, which starts a new incarnation.
    let is_drill = false;
    pki::record_incarnation(&layout, &Incarnation::new(1, is_drill)).unwrap();
    assert_lapsed_and_renew(&layout);
}

#[test]
fn settings_that_stored_data_depends_on_are_immutable() {
    let data = tempfile::tempdir().unwrap();
    let layout = new_node(data.path());
    layout.check_unchanged().unwrap();
    let rejected_key = |change: fn(&mut NodeSpec)| {
        let mut changed = layout.clone();
        change(&mut changed.spec);
        match changed.check_unchanged() {
            Err(NodeError::Immutable { key, .. }) => key,
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(
        rejected_key(|spec| spec.domain = "other.test".to_owned()),
        "domain"
    );
    assert_eq!(
        rejected_key(|spec| spec.address = Some([192, 0, 2, 1].into())),
        "address"
    );
    assert_eq!(rejected_key(|spec| spec.base_port = Some(1)), "base_port");
    assert_eq!(rejected_key(|spec| spec.joined = true), "joined");
    assert_eq!(rejected_key(|spec| spec.local_nodes = 3), "local_nodes");
    assert_eq!(rejected_key(|spec| spec.local_members = 3), "local_members");
}

#[test]
fn a_compute_node_without_a_spec_does_not_run_chainfire() {
    let data = crate::unpack(crate::JOINED_NODE_CONF);
    assert!(crate::load(&data).spec.runs("chainfire"));
    // The fixture has no `node.toml`, so the spec is inferred from `cluster.toml`. There, a compute-only node
    // has no Chainfire members.
    crate::replace(
        &data.path().join("conf/cluster.toml"),
        "members = 1",
        "members = 0",
    );
    assert!(!crate::load(&data).spec.runs("chainfire"));
}
