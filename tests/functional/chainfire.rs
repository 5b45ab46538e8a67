//! Tests `hearth chainfire` on a cluster from `hearth up`: every command, adding and removing a fourth
//! member, restoring a backup, and recovering from the loss of two of three disks as docs/guides/chainfire.md
//! describes.
//!
//! Chainfire is the cluster's etcd-compatible store. The checks run in order on one cluster of three members.
//!
//! Covers: chainfire-server, chainfire-member, chainfire-core, hearth::chainfire, hearthd::chainfire_tool

use std::collections::BTreeSet;
use std::fs;
use std::process::{Child, Command};

use anyhow::{Context, Result, ensure};
use hearth_tests::{Cmd, Output, Platform, exit_code, program, root, store, wait};
use serde_json::Value;

const MEMBERS: [&str; 3] = ["chainfire-1", "chainfire-2", "chainfire-3"];

const PASSWORD: &str = "correct horse battery staple\n";

/// The client and peer addresses of the fourth member.
const CLIENT_ADDRESS: &str = "127.0.0.1:2395";
const PEER_ADDRESS: &str = "127.0.0.1:2396";

/// The amount by which revisions advance in a restored or recovered cluster, according to the guide.
const REVISION_JUMP: i64 = 1_000_000;

#[test]
fn commands_backup_and_disaster_recovery_work() -> Result<()> {
    Platform::light_scenario(&[store::NEEDS_ETCDCTL], |platform| {
        platform.up("--no-first-vm")?;
        check_read_only_commands(platform).context("read-only commands")?;
        check_maintenance_commands(platform).context("maintenance commands")?;
        check_fourth_member(platform).context("a fourth member")?;
        let backup = check_backup_commands(platform).context("backup")?;
        check_standalone_member(platform, &backup).context("a standalone member")?;

        // A recovery keeps all records.
        create_records(platform, "before").context("records")?;
        check_loss_of_two_disks(platform).context("two of three disks are lost")?;
        let recovered = Records {
            vms: &["before"],
            users: &["before"],
        };
        expect_records(platform, &recovered).context("after the recovery")?;

        // The backup predates all records, so its restore loses the VMs.
        create_records(platform, "between")?;
        restore_backup(platform, &backup).context("restore")?;
        // The users remain, because a Chainfire restore does not roll back permissions and credentials
        // (docs/guides/identity.md).
        let restored = Records {
            vms: &[],
            users: &["before", "between"],
        };
        expect_records(platform, &restored).context("after the restore")
    })
}

fn chainfire(platform: &Platform, args: &str) -> Result<Output> {
    platform.hearth("chainfire").words(args).ok()
}

fn chainfire_json(platform: &Platform, args: &str) -> Result<Value> {
    chainfire(platform, &format!("{args} -o json"))?.json()
}

/// Runs a command that must exit with `code` and print all of `fragments`.
fn expect_refused(platform: &Platform, args: &str, code: i32, fragments: &[&str]) -> Result<()> {
    let output = platform.hearth("chainfire").words(args).expect_failure()?;
    ensure!(output.code == Some(code), "expected exit code {code}: {output}");
    output.expect_text(fragments)?;
    Ok(())
}

/// Returns the sorted `name` fields of a JSON array.
fn names(list: &Value) -> Result<Vec<&str>> {
    let entries = list.as_array().with_context(|| format!("no list: {list}"))?;
    let mut names: Vec<&str> = entries
        .iter()
        .filter_map(|entry| entry["name"].as_str())
        .collect();
    names.sort_unstable();
    Ok(names)
}

/// Returns the leader's name, and fails unless there is exactly one leader.
fn only_leader(status: &Value) -> Result<String> {
    let entries = status.as_array().context("no list")?;
    let leaders: Vec<&Value> = entries.iter().filter(|entry| entry["role"] == "leader").collect();
    match leaders.as_slice() {
        [entry] => Ok(entry["name"].as_str().context("no name")?.to_owned()),
        _ => anyhow::bail!("expected exactly one leader: {status}"),
    }
}

fn check_read_only_commands(platform: &Platform) -> Result<()> {
    let status = chainfire_json(platform, "status")?;
    ensure!(names(&status)? == MEMBERS, "{status}");
    // This fails unless there is exactly one leader.
    only_leader(&status)?;
    for entry in status.as_array().context("no list")? {
        ensure!(entry["revision"].as_i64() > Some(1), "{entry}");
        ensure!(entry["fsync"]["p99_ms"].is_number(), "no fsync times: {entry}");
        ensure!(entry["alarms"] == Value::Array(vec![]), "{entry}");
    }
    chainfire(platform, "status")?.expect_text(&["member", "role", "leader", "follower", "fsync"])?;

    let list = chainfire_json(platform, "member list")?;
    ensure!(names(&list)? == MEMBERS, "{list}");
    chainfire(platform, "member list")?.expect_text(&["chainfire-3", "voter", "https://127.0.0.1:"])?;

    // Three different members report the same hash at the same revision.
    let hashes = chainfire_json(platform, "hash")?;
    let distinct_values = |name: &str| -> BTreeSet<String> {
        let entries = hashes.as_array().into_iter().flatten();
        entries.map(|entry| entry[name].to_string()).collect()
    };
    ensure!(distinct_values("member_id").len() == 3, "{hashes}");
    ensure!(distinct_values("hash").len() == 1, "{hashes}");
    ensure!(distinct_values("revision").len() == 1, "{hashes}");
    chainfire(platform, "hash")?.expect_text(&["all members have the same state"])?;
    ensure!(chainfire_json(platform, "alarm list")? == Value::Array(vec![]));
    chainfire(platform, "alarm list").map(drop)
}

fn check_maintenance_commands(platform: &Platform) -> Result<()> {
    let first = only_leader(&chainfire_json(platform, "status")?)?;
    let next = MEMBERS.iter().find(|name| **name != first).context("no other")?;
    chainfire(platform, &format!("move-leader {next}"))?.expect_text(&[next, "is now the leader"])?;
    wait::until_ok("the leadership has moved", 20, || {
        let current = only_leader(&chainfire_json(platform, "status")?)?;
        ensure!(current == *next, "the leader is {current}");
        Ok(())
    })?;
    expect_refused(
        platform,
        "move-leader nobody",
        exit_code::NOT_FOUND,
        &["no member `nobody`", "member list"],
    )?;
    chainfire(platform, "compact")?.expect_text(&["compacted the history"])?;
    expect_refused(
        platform,
        "compact 1",
        exit_code::FAILED_PRECONDITION,
        &["compacted"],
    )?;
    chainfire(platform, "defrag")?.expect_text(&["defragmented"])?;
    chainfire(platform, "alarm disarm")?.expect_text(&["none is active"])?;
    // A command that requires stopped members explains how to stop them.
    expect_refused(
        platform,
        "recover",
        exit_code::FAILED_PRECONDITION,
        &["hearth down"],
    )?;
    platform.wait_until_healthy(30)
}

/// A child process that is killed on drop.
struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Starts a fourth member. Its configuration is the first member's, with a different name and ports.
fn start_fourth(platform: &Platform) -> Result<KillOnDrop> {
    let first = fs::read_to_string(platform.data().join("conf/chainfire-1.toml"))?;
    // The file has the member's own settings first, and then the list of all members.
    let (settings, members) = first
        .split_once("\n[[chainfire.members]]")
        .context("no members in the file")?;
    // The fourth member reuses the first member's certificate, because every member presents the identity
    // `service/chainfire`. Renaming the member also renames the certificate's path, so that path is put back.
    let pki = platform.data().join("pki/chainfire-1");
    let pki = pki.to_str().context("the path is not UTF-8")?;
    let renamed_pki = pki.replace("chainfire-1", "chainfire-4");
    let settings = settings
        .replace("chainfire-1", "chainfire-4")
        .replace(&renamed_pki, pki)
        .replace("127.0.0.1:2379", CLIENT_ADDRESS)
        .replace("127.0.0.1:2380", PEER_ADDRESS);
    let text = format!(
        "{settings}\ninitial_cluster_state = \"existing\"\n\n[[chainfire.members]]\nname = \"chainfire-4\"\n\
         client = \"{CLIENT_ADDRESS}\"\npeer = \"{PEER_ADDRESS}\"\n\n[[chainfire.members]]{members}"
    );
    let file = platform.sandbox().path().join("chainfire-4.toml");
    fs::write(&file, text)?;
    let log = fs::File::create(platform.data().join("log/chainfire-4.log"))?;
    let child = Command::new(program("hearthd")?)
        .args(["chainfire", "--config"])
        .arg(file)
        .stdout(log.try_clone()?)
        .stderr(log)
        .spawn()?;
    Ok(KillOnDrop(child))
}

/// Adds a member as a learner, waits for it to catch up, promotes it and removes it.
fn check_fourth_member(platform: &Platform) -> Result<()> {
    add_learner(platform)?;
    let mut fourth = start_fourth(platform)?;
    wait::until_ok("the learner has caught up", 90, || {
        chainfire(platform, "member promote chainfire-4")?.expect_text(&["to a voting member"])?;
        Ok(())
    })?;
    let list = chainfire_json(platform, "member list")?;
    ensure!(names(&list)?.len() == 4 && learners(&list).is_empty(), "{list}");
    wait::until_ok("the new member knows of its promotion", 30, || {
        let status = chainfire(platform, &format!("status --endpoint {CLIENT_ADDRESS}"))?;
        status.expect_text(&["chainfire-4", "follower"])?;
        Ok(())
    })?;

    chainfire(platform, "member remove chainfire-4")?.expect_text(&["removed", "can be deleted"])?;
    wait::until_ok("the removed member exits", 60, || {
        let exit_status = fourth.0.try_wait()?;
        ensure!(
            exit_status.is_some_and(|status| !status.success()),
            "the member has not exited with an error: {exit_status:?}"
        );
        Ok(())
    })?;
    expect_refused(
        platform,
        "member remove chainfire-4",
        exit_code::NOT_FOUND,
        &["there is no member", "member list"],
    )?;
    check_read_only_commands(platform)
}

fn learners(member_list: &Value) -> Vec<&Value> {
    let entries = member_list.as_array().into_iter().flatten();
    entries.filter(|entry| entry["learner"] == true).collect()
}

/// Adds the fourth member with a wrong peer URL, and corrects the URL with `member update`. The member does
/// not run yet, so it cannot be promoted.
fn add_learner(platform: &Platform) -> Result<()> {
    let add_output = chainfire(platform, "member add https://127.0.0.1:2397 --learner")?;
    add_output.expect_text(&["start its process now", "member promote"])?;
    let list = chainfire_json(platform, "member list")?;
    let learners = learners(&list);
    let id = learners.first().and_then(|entry| entry["id"].as_str());
    let id = id.with_context(|| format!("no learner: {list}"))?;
    expect_refused(
        platform,
        "member add https://127.0.0.1:2397",
        exit_code::FAILED_PRECONDITION,
        &["Peer URLs already exists"],
    )?;
    chainfire(platform, &format!("member update {id} https://{PEER_ADDRESS}"))?
        .expect_text(&[PEER_ADDRESS])?;
    expect_refused(
        platform,
        &format!("member promote {id}"),
        exit_code::FAILED_PRECONDITION,
        &["retry shortly"],
    )?;
    Ok(())
}

/// Checks the backup commands, and returns the path of an intact backup.
fn check_backup_commands(platform: &Platform) -> Result<std::path::PathBuf> {
    let dir = platform.sandbox().path();
    let file = dir.join("backup");
    let backup_output = platform.hearth("chainfire backup").arg(&file).ok()?;
    backup_output.expect_text(&["revision", "sha256", "members at backup"])?;
    ensure!(!dir.join("backup.part").exists(), "a partial backup is left");
    let info = platform
        .hearth("-o json chainfire backup-status")
        .arg(&file)
        .ok()?
        .json()?;
    ensure!(info["revision"].as_i64() > Some(1), "{info}");
    ensure!(info["keys"].as_u64() > Some(0), "{info}");
    let length = fs::metadata(&file)?.len();
    ensure!(info["bytes"].as_u64() == Some(length), "{length} bytes: {info}");
    let second = platform
        .hearth("-o json chainfire backup --member chainfire-2")
        .arg(dir.join("second"))
        .ok()?
        .json()?;
    ensure!(second["member"] == "chainfire-2", "{second}");

    // One flipped bit is detected.
    let mut bytes = fs::read(&file)?;
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    let damaged = dir.join("damaged");
    fs::write(&damaged, &bytes)?;
    let damaged_output = platform
        .hearth("chainfire backup-status")
        .arg(&damaged)
        .expect_failure()?;
    ensure!(
        damaged_output.code == Some(exit_code::FAILURE),
        "{damaged_output}"
    );
    damaged_output.expect_text(&["damaged"])?;
    let absent = platform
        .hearth("chainfire backup-status")
        .arg(dir.join("none"))
        .expect_failure()?;
    ensure!(absent.code == Some(exit_code::NOT_FOUND), "{absent}");
    Ok(file)
}

/// Creates a user, a project and a VM called `name`. The VM need not be running yet, because only its desired
/// state has to survive.
fn create_records(platform: &Platform, name: &str) -> Result<()> {
    platform.hearth(&format!("iam project create {name}")).ok()?;
    platform
        .hearth(&format!("iam user create {name} --password-stdin"))
        .stdin(PASSWORD)
        .ok()?;
    platform
        .hearth(&format!("vm create {name} --image tiny --cpus 1 --memory 128MiB"))
        .ok()
        .map(drop)
}

/// The names, of those given to [`create_records`], that must exist.
struct Records {
    vms: &'static [&'static str],
    users: &'static [&'static str],
}

/// Checks that exactly the expected VMs and users exist, that these users can sign in, and that the VMs run.
fn expect_records(platform: &Platform, expected: &Records) -> Result<()> {
    platform.wait_until_healthy(90)?;
    let vms = platform.json("vm list")?;
    ensure!(names(&vms)? == expected.vms, "VMs: {vms}");
    for name in ["before", "between"] {
        let login = platform
            .hearth_as(
                name,
                &format!("login --username {name} --password-stdin --url https://127.0.0.1:8443 --ca"),
            )
            .arg(platform.data().join("pki/ca.crt"))
            .stdin(PASSWORD)
            .run()?;
        let is_signed_in = login.code == Some(0);
        ensure!(is_signed_in == expected.users.contains(&name), "{login}");
    }
    for name in expected.vms {
        platform.wait_until_settled(name, "running", 120)?;
    }
    check_read_only_commands(platform)
}

/// Exports the cluster's data in etcd's format and serves it from `hearthd`, invoked under the name `etcd`.
fn check_standalone_member(platform: &Platform, backup: &std::path::Path) -> Result<()> {
    let dir = platform.sandbox().path();
    let export = |args: &str| platform.hearth("-o json chainfire export").dir(dir).words(args);
    // Export both the backup file and the running cluster, which is at least as recent.
    let converted = export("converted.db --backup").arg(backup).ok()?.json()?;
    let backup_revision = converted["revision"].as_i64();
    let live = export("live.db").ok()?.json()?;
    ensure!(live["revision"].as_i64() >= backup_revision);
    store::etcdctl().dir(dir).words("snapshot status live.db").ok()?;

    std::os::unix::fs::symlink(program("hearthd")?, dir.join("etcd"))?;
    let etcd = || {
        let urls =
            format!("--listen-client-urls http://{CLIENT_ADDRESS} --listen-peer-urls http://{PEER_ADDRESS}");
        Cmd::new(dir.join("etcd")).dir(dir).words(&urls)
    };
    etcd().words("restore converted.db").ok()?;
    let _member = KillOnDrop(etcd().words("--log-level error").into_command().spawn()?);
    let endpoint = format!("--endpoint http://{CLIENT_ADDRESS}");
    wait::until_ok("the standalone member serves", 60, || {
        let status = chainfire_json(platform, &format!("status {endpoint}"))?;
        ensure!(status[0]["revision"].as_i64() >= backup_revision, "{status}");
        Ok(())
    })?;
    expect_refused(
        platform,
        &format!("status --endpoint https://{CLIENT_ADDRESS}"),
        exit_code::INVALID_ARGUMENT,
        &["--cacert"],
    )
}

/// Returns the commands in the first code block of a chapter of the Chainfire guide.
fn guide_commands(chapter: &str) -> Result<Vec<String>> {
    let text = fs::read_to_string(root().join("docs/guides/chainfire.md"))?;
    let (_, part) = text
        .split_once(&format!("\n## {chapter}\n"))
        .context("no such chapter")?;
    let block = part.split("```").nth(1).context("no block of commands")?;
    let without_comments = block
        .lines()
        .map(|line| line.split('#').next().unwrap_or_default().trim());
    Ok(without_comments
        .filter(|line| !line.is_empty())
        .map(str::to_owned)
        .collect())
}

/// Runs one command of the guide. `FILE` stands for `backup_file`, and `DATA` for the data directory.
fn run_guide_command(platform: &Platform, line: &str, backup_file: &str) -> Result<Output> {
    let data = platform.data().to_str().context("the path is not UTF-8")?;
    let line = line.replace("FILE", backup_file).replace("DATA", data);
    let command = match line.strip_prefix("hearth ") {
        // The test has no terminal for the confirmation prompt.
        Some("chainfire recover") => platform.hearth("chainfire recover --yes"),
        Some(args) => platform.hearth(args),
        None => Cmd::new("sh").arg("-c").arg(&line),
    };
    command.ok()
}

/// Runs a chapter's commands and returns their outputs. `after_down` runs after the first command, which
/// must be `hearth down`.
fn run_guide_chapter(
    platform: &Platform,
    chapter: &str,
    backup_file: &str,
    after_down: impl FnOnce() -> Result<()>,
) -> Result<Vec<Output>> {
    let commands = guide_commands(chapter)?;
    let (first, rest) = commands.split_first().context("no block of commands")?;
    let mut outputs = vec![run_guide_command(platform, first, backup_file)?];
    ensure!(
        first == "hearth down",
        "{chapter} does not begin with `hearth down`: {first}"
    );
    after_down()?;
    for line in rest {
        outputs.push(run_guide_command(platform, line, backup_file)?);
    }
    Ok(outputs)
}

/// Deletes the data of two members of the stopped cluster. Checks what the commands report before and after
/// the loss.
fn lose_two_disks(platform: &Platform) -> Result<()> {
    expect_refused(
        platform,
        "status",
        exit_code::UNAVAILABLE,
        &["3 members are not responding"],
    )?;
    // All members' data is still intact, so recovery is refused.
    expect_refused(
        platform,
        "recover --yes",
        exit_code::FAILED_PRECONDITION,
        &["majority"],
    )?;

    // Lose two disks. Only `chainfire-2` is left with sound data.
    for lost in ["chainfire-1", "chainfire-3"] {
        fs::remove_dir_all(platform.data().join(lost))?;
    }
    expect_refused(platform, "recover", exit_code::INVALID_ARGUMENT, &["--yes"])?;
    let inspection = chainfire_json(platform, "inspect")?;
    let members = inspection.as_array().context("no list")?;
    let sound: Vec<&Value> = members
        .iter()
        .filter(|entry| entry["condition"] == "sound")
        .collect();
    ensure!(sound.len() == 1, "{inspection}");
    ensure!(sound[0]["member"] == "chainfire-2", "{inspection}");
    Ok(())
}

fn check_loss_of_two_disks(platform: &Platform) -> Result<()> {
    let before = chainfire_json(platform, "status")?;
    let old_ids: BTreeSet<String> = member_ids(&before);
    let no_backup_file = "";
    let outputs = run_guide_chapter(platform, "Two of three disks are lost", no_backup_file, || {
        lose_two_disks(platform)
    })?;
    // The chapter's second command is the recovery. It names the surviving member, the new members, and where
    // the old data is kept.
    outputs[1].expect_text(&[
        "chainfire-2",
        "chainfire-1, chainfire-2, chainfire-3",
        "before-recovery-",
    ])?;

    // The members have new ids, and the revisions have jumped ahead.
    let after = chainfire_json(platform, "status")?;
    ensure!(
        member_ids(&after).is_disjoint(&old_ids),
        "old ids: {before} and {after}"
    );
    let old = newest_revision(&before);
    let new = newest_revision(&after);
    ensure!(new >= old + REVISION_JUMP, "revision {new} after {old}");
    Ok(())
}

/// Restores the backup, which predates everything that [`create_records`] created.
fn restore_backup(platform: &Platform, backup: &std::path::Path) -> Result<()> {
    let file = backup.to_str().context("the path is not UTF-8")?;
    let outputs = run_guide_chapter(platform, "Restore", file, || {
        let args = format!("restore {file}");
        expect_refused(
            platform,
            &args,
            exit_code::FAILED_PRECONDITION,
            &["not empty", "move the directory away"],
        )
    })?;
    // The chapter's third command is the restore.
    outputs[2].expect_text(&[
        "chainfire-1, chainfire-2, chainfire-3",
        "next revision",
        "start the members now",
    ])?;
    Ok(())
}

fn member_ids(status: &Value) -> BTreeSet<String> {
    let entries = status.as_array().into_iter().flatten();
    entries.map(|entry| entry["id"].to_string()).collect()
}

fn newest_revision(status: &Value) -> i64 {
    let entries = status.as_array().into_iter().flatten();
    entries
        .filter_map(|entry| entry["revision"].as_i64())
        .max()
        .unwrap_or(0)
}
