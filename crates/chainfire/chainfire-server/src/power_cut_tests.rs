//! Tests that a member's own files, its backups and the output of the offline tools survive a power cut. The
//! Raft log and the key-value state are tested in `raft-host` and `kv-engine`.
//!
//! Each `scenario.acknowledge` marks a point by which everything written so far must be durable.

use std::fs;
use std::path::Path;
use std::time::Duration;

use hearth_service::tasks::Tasks;
use test_cluster::Pki;
use test_env::power_cut::{self, Scenario};
use test_env::wait;

use crate::Config;
use crate::offline::{self, DEFAULT_BUMP, RecoverOptions, RestoreOptions};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Configures a single-member cluster that creates a backup every second and keeps one.
fn configure(dir: &Path, pki: &Pki) -> Config {
    let header = pki.config_header("m1", "service/chainfire", &dir.join("running"));
    let client = format!("127.0.0.1:{}", test_env::reserve_port().unwrap());
    let peer = format!("127.0.0.1:{}", test_env::reserve_port().unwrap());
    let root = dir.display();
    let text = format!(
        r#"
        {header}
        [chainfire]
        member = "m1"
        cluster = "test"
        listen_client = "{client}"
        listen_peer = "{peer}"
        backup_dir = "{root}/backups"
        backup_every_s = 1
        backup_keep = 1
        members = [{{ name = "m1", client = "{client}", peer = "{peer}" }}]
        "#
    );
    fs::write(dir.join("conf.toml"), text).unwrap();
    hearth_service::config::load(&dir.join("conf.toml")).unwrap()
}

/// Plants an old backup and runs the member until it has deleted that backup in favour of a new one.
async fn run_until_a_backup_is_replaced(scenario: &Scenario, config: Config) {
    let old_backup = scenario.dir().join("backups/m1-1700000000-r1.chainfire");
    fs::create_dir(scenario.dir().join("backups")).unwrap();
    fs::write(&old_backup, "old").unwrap();
    scenario.assume_durable();
    // Ignore the files that change in the background. `reserve` only holds space for when the disk is full.
    for pattern in [
        "running/raft/*.raftlog*",
        "running/raft/*.rewrite",
        "running/raft/MARK",
        "running/raft/LOCK",
        "running/state/*",
        "running/reserve",
    ] {
        scenario.ignore(pattern);
    }
    // At every moment, at least one backup must be durable: the old one or its replacement.
    scenario.protect("backups/*.chainfire");

    let tasks = Tasks::new();
    crate::run(config, tasks.clone()).await.unwrap();
    wait::until_async("the old backup is deleted", WAIT_TIMEOUT, async || {
        !old_backup.exists()
    })
    .await;
    tasks.stop("the test is over");
    assert!(tasks.finished(WAIT_TIMEOUT).await);
    scenario.acknowledge("start and back up");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_its_backup_and_what_is_restored_from_it_are_durable() {
    // `begin` runs this test again in a traced child process, and returns a scenario only there.
    let Some(scenario) = power_cut::begin() else {
        return;
    };
    let pki = Pki::new("hearth.internal");
    let mut config = configure(scenario.dir(), &pki);
    run_until_a_backup_is_replaced(&scenario, config.clone()).await;
    let mut backups = fs::read_dir(scenario.dir().join("backups")).unwrap();
    let backup = backups.next().unwrap().unwrap().path();

    offline::export(&backup, &scenario.dir().join("etcd.db")).unwrap();
    scenario.acknowledge("export");

    // `restore` and `recover` build their result in a `*.rebuilt` directory. That directory is not used until
    // its marker file says that it is complete, so the order of the writes inside it does not matter.
    for pattern in ["*.rebuilt/*/*", "*.rebuilt/incarnation"] {
        scenario.allow_any_order(pattern);
    }
    config.service.data_dir = scenario.dir().join("restored");
    let configs = [config];
    let options = RestoreOptions {
        bump: DEFAULT_BUMP,
        token: None,
    };
    offline::restore(&backup, &configs, &options).unwrap();
    scenario.acknowledge("restore");

    // Recover the restored member as a new cluster. Opening its state makes fjall, the storage engine, delete
    // outdated version files. It is harmless if they reappear after a power cut.
    scenario.ignore("keyspaces/*/v*");
    let options = RecoverOptions {
        bump: DEFAULT_BUMP,
        survivor: None,
        force: true,
        incarnation: "recovered".to_owned(),
        stamp: "recovery".to_owned(),
    };
    offline::recover(&configs, &options).unwrap();
    scenario.acknowledge("recover");
}
