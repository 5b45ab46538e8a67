//! Tests that a standalone member that once had data refuses to start empty or from outdated data.

use std::fs;
use std::path::Path;

use chainfire_member::members::identity::MemberFile;
use hearth_service::format::Format;

use super::etcd_data::{self, EtcdData};
use super::{StandaloneError, data_dir, options::Options, settings::Settings};

const FORMAT: Format = Format::new("the data directory", 1);
const HAS_CHAINFIRE_DATA: bool = true;
const NO_CHAINFIRE_DATA: bool = false;

fn settings(dir: &Path) -> Settings {
    let args = ["--data-dir", dir.to_str().unwrap()];
    let env = [];
    Settings::new(&Options::read(&args, &env).unwrap()).unwrap()
}

fn write(path: &Path, contents: &str) {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, contents).unwrap();
}

#[test]
fn etcd_data_is_imported_once_and_the_import_markers_survive_a_power_cut() {
    let Some(scenario) = test_env::power_cut::begin() else {
        return;
    };
    let settings = settings(&scenario.dir().join("data"));
    let chainfire_dir = &settings.config.service.data_dir;
    data_dir::create(chainfire_dir).unwrap();
    scenario.acknowledge("create the directory");

    // The first start finds a database that etcd has used, and records its fingerprint (a hash).
    let database = settings.data_dir.join("member/snap/db");
    write(&database, "etcd's data");
    scenario.assume_durable();
    assert_eq!(
        etcd_data::inspect(&settings, NO_CHAINFIRE_DATA).unwrap(),
        EtcdData::AwaitingMigration
    );
    etcd_data::record_fingerprint(&settings).unwrap();
    scenario.acknowledge("remember the import");

    // Later starts ignore that database. They refuse to import it again if Chainfire's data is lost.
    assert_eq!(
        etcd_data::inspect(&settings, HAS_CHAINFIRE_DATA).unwrap(),
        EtcdData::Superseded
    );
    assert!(matches!(
        etcd_data::inspect(&settings, NO_CHAINFIRE_DATA),
        Err(StandaloneError::Missing(_))
    ));

    // If etcd has run since, the user must choose between the two.
    write(&database, "etcd has run again");
    assert!(matches!(
        etcd_data::inspect(&settings, HAS_CHAINFIRE_DATA),
        Err(StandaloneError::NewerEtcdData(_))
    ));
}

#[test]
fn bootstrap_flags_stop_only_a_member_without_data() {
    for flag in [
        "--initial-cluster=other=http://a:1",
        "--initial-cluster=default=http://a:1,b=http://a:1",
        "--initial-cluster=nonsense",
        "--discovery-srv=example.org",
    ] {
        let dir = tempfile::tempdir().unwrap();
        let options = Options::read(&["--data-dir", dir.path().to_str().unwrap(), flag], &[]).unwrap();
        assert!(data_dir::start_settings(&options).is_err(), "{flag}");

        let chainfire_dir = settings(dir.path()).config.service.data_dir;
        data_dir::create(&chainfire_dir).unwrap();
        let member = MemberFile {
            cluster: 1,
            id: 1,
            joined: false,
            removed: false,
        };
        member.write(&chainfire_dir).unwrap();
        assert!(
            data_dir::start_settings(&options).is_err(),
            "{flag} without a log"
        );

        let log_dir = chainfire_dir.join("raft");
        let config = raft_host::LogConfig {
            prefill_bytes: 0,
            ..Default::default()
        };
        let file_system = std::sync::Arc::new(raft_host::DefaultFileSystem);
        let group = chainfire_member::node::GROUP;
        fs::create_dir(&log_dir).unwrap();
        raft_host::offline::inspect(&log_dir, &config, file_system.clone(), group).unwrap();
        assert!(
            data_dir::start_settings(&options).is_err(),
            "{flag} with an empty log"
        );

        let members = [raft_host::Peer {
            id: 1,
            address: "http://a:1".to_owned(),
        }];
        raft_host::offline::bootstrap(&log_dir, &config, file_system, group, &members).unwrap();
        let warnings = data_dir::start_settings(&options).unwrap().warnings;
        assert!(
            warnings.last().unwrap().contains("this member has data"),
            "{flag}"
        );
    }
}

#[test]
fn traces_of_earlier_data_prevent_an_empty_start() {
    // Each case lists the files in the data directory, and whether the member then refuses to start.
    for (files, is_refused) in [
        (&[][..], false),
        // Only etcd's data, which is yet to be imported.
        (&["member/snap/db"], false),
        // The state without the Raft log, and the reverse.
        (&["CHAINFIRE_DIR/state/file"], true),
        (&["CHAINFIRE_DIR/raft/1.raftlog"], true),
        // Data that a restore set aside, without the data that replaced it.
        (&["CHAINFIRE_DIR.before-restore/member"], true),
        (&["CHAINFIRE_DIR.before-restore/member", "member/snap/db"], true),
        // As a file, `member` marks a member of a Hearth cluster.
        (&["member"], true),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let settings = settings(dir.path());
        let chainfire_dir = settings.config.service.data_dir.to_str().unwrap();
        for file in files {
            write(
                &dir.path().join(file.replace("CHAINFIRE_DIR", chainfire_dir)),
                "data",
            );
        }
        let error = data_dir::member_config(&settings, FORMAT).err();
        let is_data_error = matches!(
            error,
            Some(StandaloneError::Missing(_) | StandaloneError::HearthData(_))
        );
        assert_eq!(error.is_some(), is_refused, "{files:?}: {error:?}");
        assert_eq!(is_data_error, is_refused, "{files:?}: {error:?}");
    }
}
