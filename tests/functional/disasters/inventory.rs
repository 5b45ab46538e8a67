//! Creates a resource of every kind, and checks after a restore or an upgrade that all of them are intact.

use std::fs;

use anyhow::{Context, Result, ensure};
use hearth_tests::machines::Machine;
use hearth_tests::{Cmd, wait};
use serde_json::Value;

const BOOT_LIMIT_S: u64 = 300;
const ZONE: &str = "default.hearth.internal";

/// Creates the resources other than the VM. `own.raw` is a disk with a hole, from which the script makes the
/// image `own`, the volume `spare` and that volume's snapshot `monday`.
const CREATE_SCRIPT: &str = r#"
hearth iam project create blue
echo a-long-password | hearth iam user create ada --password-stdin
hearth db create shop --project blue
hearth network create back --subnet 10.20.0.0/24
hearth security-group create web --ingress tcp:80
hearth group create spread --apart
hearth config set plasmavmc.vcpu_percent 777
hearth dns export default.hearth.internal > "$HOME/zone"
echo 'mail.default.hearth.internal. 300 IN TXT "from before"' >> "$HOME/zone"
hearth dns import default.hearth.internal "$HOME/zone"
hearth dns key create transfer.example
ETCDCTL_API=3 etcdctl put /own/key from-before
{ printf 'boot sector'; head -c 9000000 /dev/zero; printf 'after a hole'; } > "$HOME/own.raw"
truncate -s 9M "$HOME/own.raw"
hearth image import --name own --project blue --format raw "$HOME/own.raw"
hearth volume create spare --size 9MiB --node node01 --wait
hearth volume upload spare "$HOME/own.raw"
hearth volume snapshot spare --as monday --wait
"#;

/// List commands whose output must be identical after a restore.
const LIST_COMMANDS: [&str; 8] = [
    "iam user list",
    "iam project list",
    "network list",
    "security-group list",
    "group list",
    "dns key list",
    "image list",
    "image list --project blue",
];

/// The state recorded after creating the resources, which later checks compare against.
pub(crate) struct Inventory {
    /// The output of each of [`LIST_COMMANDS`].
    lists: Vec<Value>,
    api_key: String,
    /// The output of `vm show web`.
    vm: Value,
    /// The contents of `own.raw`.
    disk: Vec<u8>,
    audit_records: Vec<String>,
}

fn json(machine: &Machine, words: &str) -> Result<Value> {
    machine.hearth_ok(&format!("-o json {words}"))?.json()
}

fn lists(machine: &Machine) -> Result<Vec<Value>> {
    LIST_COMMANDS.iter().map(|words| json(machine, words)).collect()
}

/// Waits until the guest has mounted its root disk and sees its volume, then runs `script` in it exactly
/// once.
fn in_guest(machine: &Machine, script: &str) -> Result<String> {
    let exec = |script| machine.hearth("vm exec web -- sh -ec").arg(script).ok();
    wait::until_ok("the guest has its disks", BOOT_LIMIT_S, || {
        // The guest creates `/data/boots` once it has mounted its root disk.
        exec("test -e /data/boots -a -b /dev/vdb").map(drop)
    })?;
    Ok(exec(script)?.stdout.trim().to_owned())
}

/// Builds a `curl` request for the key `price` of a database.
pub(super) fn database_key_request(machine: &Machine, api_key: &str, database: &str) -> Cmd {
    machine
        .run("curl")
        .words("--silent --show-error --fail-with-body --noproxy * --cacert")
        .arg(machine.data().join("pki/ca.crt"))
        .arg("--header")
        .arg(format!("Authorization: Bearer {api_key}"))
        .arg(format!(
            "https://127.0.0.1:8448/v1/databases/{database}/keys/price"
        ))
}

/// Creates an API key for the project `blue`, and writes `42` to its database `shop`. Returns the API key.
pub(super) fn fill_database(machine: &Machine) -> Result<String> {
    let key = json(machine, "iam key create app --role operator --on project/blue")?;
    let key = key["secret"].as_str().context("no secret")?.to_owned();
    // The upgrade test runs this against an earlier release, which can reject a new API key at first.
    wait::until_ok("the database accepts a write", 60, || {
        database_key_request(machine, &key, "shop")
            .words("--request PUT --data-binary 42")
            .ok()
            .map(drop)
    })?;
    Ok(key)
}

/// Checks that the value from [`fill_database`] is still there.
pub(super) fn check_database(machine: &Machine, api_key: &str) -> Result<()> {
    let output = database_key_request(machine, api_key, "shop").ok()?;
    ensure!(output.stdout == "42", "{output}");
    Ok(())
}

/// Returns the audit log's records of project creations.
fn audit_records(machine: &Machine) -> Result<Vec<String>> {
    let file = machine.data().with_file_name("audit");
    machine.hearth("audit export").arg(&file).ok()?;
    let text = fs::read_to_string(&file)?;
    fs::remove_file(file)?;
    Ok(text
        .lines()
        .filter(|line| line.contains("project.create"))
        .map(str::to_owned)
        .collect())
}

impl Inventory {
    /// Creates the resources, placing the VM and its volume on `node`.
    pub(crate) fn create(machine: &Machine, node: &str) -> Result<Self> {
        machine.shell(CREATE_SCRIPT).ok()?;
        let api_key = fill_database(machine)?;
        machine.hearth_ok(&format!("node label {node} place=here"))?;
        machine.hearth_ok("vm create web --image tiny --memory 96MiB --node-label place=here --wait")?;
        machine.hearth_ok(&format!("volume create data --size 8MiB --node {node} --wait"))?;
        machine.hearth_ok("volume attach data web --wait")?;
        in_guest(
            machine,
            "echo on-the-root-disk > /data/note; echo on-the-volume > /dev/vdb; sync",
        )?;
        machine.hearth_ok("vm snapshot create web tuesday --wait")?;
        Ok(Self {
            lists: lists(machine)?,
            api_key,
            vm: json(machine, "vm show web")?,
            disk: fs::read(machine.data().with_file_name("own.raw"))?,
            audit_records: audit_records(machine)?,
        })
    }

    /// Records the lists again, so that later checks can use a newer CLI that prints more fields.
    pub(crate) fn reread_lists(&mut self, machine: &Machine) -> Result<()> {
        self.lists = lists(machine)?;
        Ok(())
    }

    pub(crate) fn check(&self, machine: &Machine) -> Result<()> {
        for (words, before) in LIST_COMMANDS.iter().zip(&self.lists) {
            let after = json(machine, words)?;
            ensure!(after == *before, "`hearth {words}` was {before} and is {after}");
        }

        // What `CREATE_SCRIPT` put into the database, DNS, Chainfire, the settings and the audit log is still
        // there, and so is the password of `ada`.
        check_database(machine, &self.api_key)?;
        machine
            .run("dig")
            .words(&format!("@127.0.0.1 -p 5300 +short mail.{ZONE} TXT"))
            .ok()?
            .expect_text(&["from before"])?;
        machine
            .shell("ETCDCTL_API=3 etcdctl get /own/key")
            .ok()?
            .expect_text(&["from-before"])?;
        machine
            .hearth_ok("config show plasmavmc")?
            .expect_text(&["777"])?;
        ensure!(
            !self.audit_records.is_empty() && audit_records(machine)? == self.audit_records,
            "the audit log differs"
        );
        let login = "HEARTH_CONFIG=$HOME/ada.toml hearth login --url https://127.0.0.1:8440 \
                     --ca $HEARTH_DATA_DIR/pki/ca.crt --username ada --password-stdin";
        machine.shell(login).stdin("a-long-password").ok()?;

        // The volume, its snapshot and the image all hold the uploaded disk.
        machine.hearth_ok("volume create from-image --project blue --image own --wait")?;
        for volume in ["spare", "monday", "from-image --project blue"] {
            let file = machine.data().with_file_name("download.raw");
            machine
                .hearth(&format!("volume download {volume}"))
                .arg(&file)
                .ok()?;
            ensure!(fs::read(&file)? == self.disk, "volume {volume} differs");
            fs::remove_file(file)?;
        }
        // The snapshot is still read-only.
        machine
            .hearth("volume attach monday web")
            .expect_failure()?
            .expect_text(&["read-only"])?;

        // The VM has its data and its identity.
        let contents = in_guest(machine, "cat /data/note; head -n 1 /dev/vdb")?;
        ensure!(
            contents == "on-the-root-disk\non-the-volume",
            "the guest reads `{contents}`"
        );
        let vm = json(machine, "vm show web")?;
        for field in ["id", "address", "node"] {
            ensure!(vm[field] == self.vm[field], "{vm}");
        }
        Ok(())
    }
}
