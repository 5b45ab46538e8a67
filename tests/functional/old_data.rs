//! Opens the data directory that each earlier release wrote, and checks that all data is intact and that
//! writes succeed. The same data, marked with a newer format version, must be refused and left unchanged.
//!
//! A release is named by its commit hash. Its fixture in `tests/fixtures/` is an archive with the node's
//! directory `data` and the user's directory `client`, and a file `expected.json` with recorded reads.
//!
//! Scripts run in `client`, with these shell helpers from the `prelude` in `expected.json`:
//!
//! - `json` is `hearth -o json`, `dns` is a DNS query, and `https` is `curl` with the cluster's CA.
//! - `db PATH` sends a request to the database API.
//! - `boots VM` prints `boots=N`, the number of times that the guest has booted from its disk.
//!
//! Covers: kv-engine, raft-host, hearth-node, hearth-seal, hearth-backup, chainfire-member, flaredb-server, flaredb-pd,
//! iam-app, flashdns-nameserver, kindling-server, plasmavmc-store, plasmavmc-client, plasmavmc-backups,
//! plasmavmc-agent::journal, plasmavmc-hypervisor::intent, hearthd::data_format

use std::fs;
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use hearth_tests::{Cmd, Requirement, Sandbox, program, store, wait};
use nix::mount::{MntFlags, umount2};
use serde_json::{Value, json};

/// The directory in which the archive was created. Configuration files and qcow2 headers contain this path.
const ROOT: &str = "/run/hearth";
const NEEDS: [Requirement; 7] = [
    store::NEEDS_ETCDCTL,
    Requirement::Program("qemu-system-x86_64", "qemu-system-x86"),
    Requirement::Program("faketime", "faketime"),
    Requirement::Program("kdig", "knot-dnsutils"),
    Requirement::Program("curl", "curl"),
    Requirement::Program("jq", "jq"),
    Requirement::Program("xz", "xz-utils"),
];

/// The setting that the two later fixtures made with `hearth config set`, as `KEY VALUE SOURCE`.
const IMAGE_CACHE_OVERRIDE: &str = "agent-node01.image_cache_mib 1000 override";

/// For each service, a script that writes and reads back, and the expected output.
/// The scripts are retried, so each must be safe to repeat.
const WRITES: [(&str, &str); 7] = [
    ("hearth quota set --vms 4321; hearth quota show", "4321"),
    ("etcdctl put /app/new written; etcdctl get /app/new", "written"),
    ("hearth iam group set added user/ada; hearth iam group list", "added"),
    ("db orders/keys/new -X PUT -d written; db orders/keys/new", "written"),
    (
        "{ hearth dns export default.hearth.internal; echo 'new.default.hearth.internal. 60 IN A 192.0.2.77'; } >zone
         hearth dns import default.hearth.internal zone; dns +short new.default.hearth.internal",
        "192.0.2.77",
    ),
    ("hearth vm show new || hearth vm create new --image counter --memory 64MiB --wait; boots new", "boots=1"),
    ("hearth node token create --name node03 || true; hearth node machines", "node03"),
];

#[test]
fn data_of_9542c81_opens_intact_and_newer_formats_are_refused() -> Result<()> {
    let Some(fixture) = Fixture::unpack("9542c81")? else {
        return Ok(());
    };
    check_newer_files_are_refused(&fixture).context("files with a newer format version")?;
    fixture.print_logs_on_error(check_old_data(&fixture, &[]))
}

#[test]
fn data_of_2da93797_opens_intact() -> Result<()> {
    let Some(fixture) = Fixture::unpack("2da93797")? else {
        return Ok(());
    };
    fixture.print_logs_on_error(check_old_data(&fixture, &[IMAGE_CACHE_OVERRIDE]))
}

#[test]
fn data_of_42771329_opens_intact() -> Result<()> {
    let Some(fixture) = Fixture::unpack("42771329")? else {
        return Ok(());
    };
    fixture.print_logs_on_error(check_old_data(&fixture, &[IMAGE_CACHE_OVERRIDE]))
}

/// `overrides` lists the settings that the fixture made with `hearth config set`, as `KEY VALUE SOURCE`.
fn check_old_data(fixture: &Fixture, overrides: &[&str]) -> Result<()> {
    // Initialize a new node for `compare_with_new_node`. Do it now, before the old node takes the ports.
    fixture
        .shell(&format!(
            "hearth --data-dir {ROOT}/new cluster init --address 10.90.0.1"
        ))
        .ok()?;
    // The old node first starts in this step, with the current build. It runs for all later steps.
    check_upgrade_without_disks(fixture).context("an upgrade while the disks are not mounted")?;
    compare_with_new_node(fixture, overrides).context("processes and settings")?;

    check_recorded_reads(fixture)?;

    for (script, expected) in WRITES {
        wait::until_ok(script, 90, || {
            fixture.shell(script).ok()?.expect_text(&[expected]).map(drop)
        })?;
    }

    check_finalize(fixture).context("finalizing the upgrade")?;
    check_downloaded_backup_boots(fixture).context("the release's `vm backup`")?;
    check_newer_placement_state_is_refused(fixture)?;

    // The fixture's etcd user `reader` can still read `/app/config`, whose value is `second`. This comes
    // last, because etcd's tools need a password once authentication is enabled.
    let as_reader = "etcdctl auth enable; etcdctl --user reader:throwaway-password get /app/config";
    fixture.shell(as_reader).ok()?.expect_text(&["second"]).map(drop)
}

/// Repeats the reads that were recorded with the fixture. Each has a command, and its output as either `json`
/// or `lines`.
fn check_recorded_reads(fixture: &Fixture) -> Result<()> {
    let checks = fixture.expected["checks"].as_array().context("no checks")?;
    ensure!(!checks.is_empty(), "no checks");
    for check in checks {
        let command = check["run"].as_str().context("no command")?;
        // Retry, because guests boot and DNS names propagate after `up` has returned.
        wait::until_ok(command, 90, || {
            let output = fixture.shell(command).ok()?;
            let (expected, actual) = if let Some(recorded) = check.get("json") {
                // An old release wrongly advertised `http://` at an address that serves only TLS.
                let corrected = recorded
                    .to_string()
                    .replace("http://10.90.0.1:2379", "https://10.90.0.1:2379");
                (serde_json::from_str::<Value>(&corrected)?, output.json()?)
            } else {
                let lines: Vec<&str> = output.stdout.lines().collect();
                (check["lines"].clone(), json!(lines))
            };
            ensure!(
                includes(&actual, &expected),
                "expected {expected}\n   found {actual}"
            );
            Ok(())
        })?;
    }
    Ok(())
}

fn check_finalize(fixture: &Fixture) -> Result<()> {
    let reminder = "upgrade-not-finalized";
    fixture.shell("hearth status").run()?.expect_text(&[reminder])?;
    fixture.shell("hearth cluster upgrade --finalize").ok()?;
    wait::until_ok("the reminder is gone", 60, || {
        let status = fixture.shell("hearth status").run()?;
        ensure!(!status.stdout.contains(reminder), "{status}");
        Ok(())
    })
}

/// Imports and boots the oldest file that `vm backup` has left in the fixture. The old release wrote that
/// file during the guest's first boot, so this boot is the second.
fn check_downloaded_backup_boots(fixture: &Fixture) -> Result<()> {
    let restore = r#"files=(vm-backup/*.qcow2)
        qemu-img convert -O qcow2 "${files[0]}" merged.qcow2
        hearth image import merged.qcow2 --name merged
        hearth vm create merged --image merged --memory 64MiB --wait"#;
    fixture.shell(restore).ok()?;
    wait::until_ok("the guest boots", 90, || {
        fixture
            .shell("boots merged")
            .ok()?
            .expect_text(&["boots=2"])
            .map(drop)
    })
}

/// Upgrades while the root disks are missing. The old release's records do not say which disks exist, but the
/// disks must be reported as missing and must not be recreated.
fn check_upgrade_without_disks(fixture: &Fixture) -> Result<()> {
    // Move the VMs' directories to `away`, and start the node. Each directory is named after its VM's ID, so
    // the last line prints the IDs of the VMs that have a disk.
    let hide_disks_and_start = "mv ../data/agent-node01/vms away
        hearth up >&2
        ls away/*/disk.qcow2 | cut -d/ -f2";
    let hidden = fixture.shell(hide_disks_and_start).ok()?.stdout;
    let ids: Vec<&str> = hidden.lines().collect();
    ensure!(!ids.is_empty(), "the fixture has no root disks");
    wait::until_ok("the missing disks are reported", 60, || {
        fixture
            .shell("hearth status")
            .expect_failure()?
            .expect_text(&ids)
            .map(drop)
    })?;

    // Move each disk's directory back, and also the agent's trash if there is one. `mv` fails if the agent
    // has recreated a VM's directory.
    let restore_disks = "for disk in away/*/disk.qcow2; do
            mv ${disk%/*} ../data/agent-node01/vms/
        done
        if [ -d away/.trash ]; then
            mv -T away/.trash ../data/agent-node01/vms/.trash
        fi";
    fixture.shell(restore_disks).ok()?;
    wait::until_ok("the disks are found", 60, || {
        let status = fixture.shell("hearth status").run()?;
        ensure!(!status.stdout.contains("lacks a disk"), "{status}");
        Ok(())
    })
}

/// Checks that the upgraded node runs the same processes as a new node, with the same settings except for the
/// fixture's edits.
fn compare_with_new_node(fixture: &Fixture, overrides: &[&str]) -> Result<()> {
    let lines = |script: &str| -> Result<Vec<String>> {
        let output = fixture.shell(script).ok()?;
        Ok(output.stdout.lines().map(str::to_owned).collect())
    };
    // `hearthd validate` prints one line per process, starting with its name.
    let new_node_processes = lines(&format!(
        "hearthd validate --node {ROOT}/new/conf/node.toml | cut -d' ' -f1 | sort"
    ))?;
    let running = lines("json status | jq -r '.[] | select(.ready) | .name' | sort")?;
    ensure!(
        running == new_node_processes,
        "{running:?} run, but a new node has {new_node_processes:?}"
    );

    // Lists the settings in a data directory as `KEY VALUE SOURCE`. The directory's own path is replaced with
    // `DATA`, so that two directories can be compared.
    let settings = |directory: &str| {
        let show_all = format!("json --data-dir {ROOT}/{directory} config show all");
        let one_line_each = r#"jq -r '.[] | "\(.key) \(.value) \(.source)"'"#;
        let hide_directory = format!("sed 's|{ROOT}/{directory}|DATA|g'");
        lines(&format!("{show_all} | {one_line_each} | {hide_directory}"))
    };
    let upgraded_settings = settings("data")?;
    let new_settings = settings("new")?;
    let differing_settings: Vec<_> = upgraded_settings
        .iter()
        .filter(|setting| !new_settings.contains(setting))
        .collect();
    // Every fixture has these three edits in a configuration file.
    let mut expected_differences = vec![
        "agent-node01.accelerator tcg file-edit",
        "agent-node01.memory_mib 2048 file-edit",
        "agent-node01.vcpus 8 file-edit",
    ];
    expected_differences.extend(overrides);
    expected_differences.sort_unstable();
    ensure!(
        differing_settings == expected_differences,
        "{differing_settings:#?}"
    );
    // Only overrides add settings, and none is lost.
    ensure!(
        upgraded_settings.len() == new_settings.len() + overrides.len(),
        "{differing_settings:#?}"
    );

    // The edits also reach the agent.
    fixture
        .shell("hearthd agent --node ../data/conf/node.toml --dump-config")
        .ok()?
        .expect_text(&["vcpus = 8"])
        .map(drop)
}

/// Returns whether `actual` contains everything in `expected`. Later builds may add fields, and may add items
/// to lists that were not empty.
fn includes(actual: &Value, expected: &Value) -> bool {
    match (actual, expected) {
        (Value::Object(actual), Value::Object(expected)) => expected
            .iter()
            .all(|(key, value)| actual.get(key).is_some_and(|actual| includes(actual, value))),
        (Value::Array(actual), Value::Array(expected)) if !expected.is_empty() => expected
            .iter()
            .all(|value| actual.iter().any(|actual| includes(actual, value))),
        _ => actual == expected,
    }
}

/// Gives a TOML file the future version 99, and a key that this release does not know.
fn newer_toml(original: Vec<u8>) -> Vec<u8> {
    [b"version = 99\nadded = true\n".to_vec(), original].concat()
}

/// A data directory's `FORMAT` file holds only the version.
fn newer_format_file(_original: Vec<u8>) -> Vec<u8> {
    b"99\n".to_vec()
}

/// Chainfire and database backups both store their version after 16 bytes of magic.
fn newer_backup(mut backup: Vec<u8>) -> Vec<u8> {
    backup[16..20].copy_from_slice(&99_u32.to_le_bytes());
    backup
}

/// An audit export names its version in its first line.
fn newer_audit_export(_original: Vec<u8>) -> Vec<u8> {
    b"{\"hearth_audit\":99}\n".to_vec()
}

/// Marks each versioned file in turn with the future format version 99.
fn check_newer_files_are_refused(fixture: &Fixture) -> Result<()> {
    let data = Path::new(ROOT).join("data");
    let client = Path::new(ROOT).join("client");

    // Each process's data directory and configuration.
    let plan: toml::Table = fs::read_to_string(data.join("conf/processes.toml"))?.parse()?;
    for process in plan["process"].as_array().context("no processes")? {
        let name = process["name"].as_str().context("no name")?;
        let role = process["args"][0].as_str().context("no role")?;
        let config = data.join(format!("conf/{name}.toml"));
        let start = format!("hearthd {role} --config {}", config.display());
        expect_refused(
            fixture,
            &data.join(name).join("FORMAT"),
            &newer_format_file,
            &start,
        )?;
        expect_refused(fixture, &config, &newer_toml, &start)?;
    }

    // The files that the command-line tools read.
    let recover = "hearth chainfire recover --force --yes";
    expect_refused(
        fixture,
        &data.join("chainfire-node01/FORMAT"),
        &newer_format_file,
        recover,
    )?;
    for file in ["cluster", "processes", "aegis"] {
        expect_refused(
            fixture,
            &data.join(format!("conf/{file}.toml")),
            &newer_toml,
            "hearth up",
        )?;
    }
    expect_refused(
        fixture,
        &data.join("conf/processes.toml"),
        &newer_toml,
        "hearthd process aegis --data-dir ../data",
    )?;
    expect_refused(fixture, &client.join("admin.toml"), &newer_toml, "hearth whoami")?;

    // The backups and the audit export.
    expect_refused(
        fixture,
        &client.join("chainfire.backup"),
        &newer_backup,
        "hearth chainfire backup-status chainfire.backup",
    )?;
    expect_refused(
        fixture,
        &client.join("orders.backup"),
        &newer_backup,
        "hearth db backup-status orders.backup",
    )?;

    let verify = r#"hearth audit verify audit.export --key "$(cat audit-key)""#;
    expect_refused(fixture, &client.join("audit.export"), &newer_audit_export, verify)
}

/// Rewrites `file` with `make_newer`, checks that `command` refuses the file and writes nothing, and then
/// restores the file. A missing file is treated as empty, and removed again.
fn expect_refused(
    fixture: &Fixture,
    file: &Path,
    make_newer: &dyn Fn(Vec<u8>) -> Vec<u8>,
    command: &str,
) -> Result<()> {
    let original = fs::read(file).ok();
    fs::write(file, make_newer(original.clone().unwrap_or_default()))?;
    let before = file_listing()?;
    fixture
        .shell(command)
        .timeout_s(60)
        .expect_failure()?
        .expect_text(&["has format", " 99", "read"])?;
    ensure!(file_listing()? == before, "`{command}` changed files");
    match original {
        Some(bytes) => fs::write(file, bytes)?,
        None => fs::remove_file(file)?,
    }
    Ok(())
}

/// Lists the path, size and modification time of every file.
fn file_listing() -> Result<String> {
    let find = Cmd::new("find")
        .arg(ROOT)
        .words("-type f -printf")
        .arg("%p %s %T@\n");
    Ok(find.ok()?.stdout)
}

/// Sets the format version of FlareDB's placement driver to 99 in Chainfire, and kills the driver. The
/// restarted driver must refuse its state.
fn check_newer_placement_state_is_refused(fixture: &Fixture) -> Result<()> {
    // etcd's JSON API takes the key and the value in Base64. The pid is the first word of the pid file.
    let script = r#"https --cert ../data/pki/root.crt --key ../data/pki/root.key https://127.0.0.1:2379/v3/kv/put \
            -d "$(jq -n '{key: ("/flaredb/v1/format" | @base64), value: ("99" | @base64)}')"
        kill "$(cut -d' ' -f1 ../data/run/flaredb-pd.pid)""#;
    fixture.shell(script).ok()?;
    wait::until_true("the placement driver refuses its state", 90, || {
        let log = fs::read_to_string(Path::new(ROOT).join("data/log/flaredb-pd.log"))?;
        Ok(log.contains("`/flaredb/v1/format` has format version 99"))
    })
}

/// An unpacked archive in a sandbox, with the clock offset at which it has to be opened.
struct Fixture {
    /// The contents of `expected.json`.
    expected: Value,
    /// Sets the clock back to a time at which the archive's certificates are valid.
    clock_offset_s: i64,
    _sandbox: Sandbox,
}

impl Drop for Fixture {
    fn drop(&mut self) {
        // The sandbox cannot remove its directory while the bind mount at `/run` still has mounts below it.
        let _ = umount2("/run", MntFlags::MNT_DETACH);
    }
}

impl Fixture {
    /// Unpacks a release's archive at [`ROOT`]. Returns `None` if this host cannot run the test.
    fn unpack(release: &str) -> Result<Option<Self>> {
        let source = hearth_tests::root().join("tests/fixtures").join(release);
        let expected: Value = serde_json::from_slice(&fs::read(source.join("expected.json"))?)?;
        let archive = fs::read(source.join("data.tar.xz"))?;
        let programs = program("hearthd")?.with_file_name("");
        let Some(sandbox) = Sandbox::enter(&NEEDS)? else {
            return Ok(None);
        };
        // The script unpacks the archive from its standard input, mounts the sandbox's directory over `/run`,
        // and recreates the fixture's network. `$0` is the directory of the programs. They are bind-mounted
        // before `/run` is covered, because the checkout may be below `/run`.
        let setup = format!(
            r#"mkdir programs hearth
            tar -xJ -C hearth
            for name in hearth hearthd; do
                touch programs/$name
                mount --bind -o ro "$0/$name" programs/$name
            done
            mount --rbind . /run
            {}"#,
            expected["network"].as_str().context("no network")?
        );
        Cmd::new("bash")
            .arg("-euc")
            .arg(setup)
            .arg(programs)
            .dir(sandbox.path())
            .stdin(archive)
            .ok()?;
        let now = i64::try_from(SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs())?;
        Ok(Some(Self {
            clock_offset_s: expected["opened_at"].as_i64().context("no time")? - now,
            expected,
            _sandbox: sandbox,
        }))
    }

    fn print_logs_on_error(&self, outcome: Result<()>) -> Result<()> {
        if outcome.is_err() {
            println!("{}", self.shell("tail -n 15 ../data/log/*").run()?);
        }
        outcome
    }

    fn shell(&self, script: &str) -> Cmd {
        let prelude = self.expected["prelude"].as_str().unwrap_or_default();
        let path = format!("/run/programs:{}", std::env::var("PATH").unwrap_or_default());
        Cmd::new("bash")
            .arg("-c")
            .arg(format!("{prelude}{script}"))
            .env("PATH", path)
            .env("FAKETIME", format!("{:+}", self.clock_offset_s))
            .timeout_s(300)
    }
}
