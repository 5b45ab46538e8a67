//! Tests `hearth chainfire` on a cluster from `hearth up`: every command, adding and removing a fourth
//! member, restoring a backup, and recovering from the loss of two of three disks as docs/guides/chainfire.md
//! describes.
//!
//! Covers: chainfire-server, chainfire-member, chainfire-core, hearth::chainfire, hearthd::chainfire_tool

use std::collections::BTreeSet;
use std::fs;
use std::process::{Child, Command};

use anyhow::{Context, Result, ensure};
use hearth_tests::{Cmd, Output, Platform, program, root, store, wait};
use serde_json::Value;

const MEMBERS: [&str; 3] = ["chainfire-1", "chainfire-2", "chainfire-3"];

const PASSWORD: &str = "correct horse battery staple\n";

/// The client and peer addresses of the fourth member.
const CLIENT: &str = "127.0.0.1:2395";
const PEER: &str = "127.0.0.1:2396";

/// The amount by which revisions advance in a restored or recovered cluster, according to the guide.
const JUMP: i64 = 1_000_000;

/// Exit codes from docs/guides/command-line.md.
const DEFECT: i32 = 1;
const BAD_ARGUMENT: i32 = 3;
const NOT_FOUND: i32 = 4;
const WRONG_STATE: i32 = 8;
const UNREACHABLE: i32 = 10;

#[test]
fn commands_backup_and_two_lost_disks() -> Result<()> {
    Platform::light_scenario(&[store::NEED], |platform| {
        platform.up("--no-first-vm")?;
        looking(platform).context("read-only commands")?;
        leadership_history_space(platform).context("maintenance commands")?;
        a_fourth_member(platform).context("a fourth member")?;
        let backup = backup(platform).context("backup")?;
        standalone(platform, &backup).context("a standalone member")?;
        records(platform, "before").context("records")?;
        two_disks_lost(platform).context("two of three disks are lost")?;
        has_records(platform, &["before"], &["before"]).context("after the recovery")?;
        records(platform, "between")?;
        go_back(platform, &backup).context("restore")?;
        // Permissions and credentials are not rolled back by a Chainfire restore (docs/guides/identity.md).
        has_records(platform, &[], &["before", "between"]).context("after the restore")
    })
}

fn chainfire(platform: &Platform, words: &str) -> Result<Output> {
    platform.hearth("chainfire").words(words).ok()
}

fn json(platform: &Platform, words: &str) -> Result<Value> {
    chainfire(platform, &format!("{words} -o json"))?.json()
}

/// Runs a command that must exit with `code` and print all of `said`.
fn refused(platform: &Platform, words: &str, code: i32, said: &[&str]) -> Result<()> {
    let output = platform.hearth("chainfire").words(words).refused()?;
    ensure!(output.code == Some(code), "expected exit code {code}: {output}");
    output.says(said)?;
    Ok(())
}

fn names(list: &Value) -> Result<Vec<&str>> {
    let all = list.as_array().with_context(|| format!("no list: {list}"))?;
    let mut names: Vec<&str> = all.iter().filter_map(|one| one["name"].as_str()).collect();
    names.sort_unstable();
    Ok(names)
}

fn leader(status: &Value) -> Result<String> {
    let all = status.as_array().context("no list")?;
    let leading: Vec<&Value> = all.iter().filter(|one| one["role"] == "leader").collect();
    match leading.as_slice() {
        [one] => Ok(one["name"].as_str().context("no name")?.to_owned()),
        _ => anyhow::bail!("expected exactly one leader: {status}"),
    }
}

fn looking(platform: &Platform) -> Result<()> {
    let status = json(platform, "status")?;
    ensure!(names(&status)? == MEMBERS, "{status}");
    leader(&status)?;
    for one in status.as_array().context("no list")? {
        ensure!(one["revision"].as_i64() > Some(1), "{one}");
        ensure!(one["fsync"]["p99_ms"].is_number(), "no fsync times: {one}");
        ensure!(one["alarms"] == Value::Array(vec![]), "{one}");
    }
    chainfire(platform, "status")?.says(&["member", "role", "leader", "follower", "fsync"])?;
    let list = json(platform, "member list")?;
    ensure!(names(&list)? == MEMBERS, "{list}");
    chainfire(platform, "member list")?.says(&["chainfire-3", "voter", "https://127.0.0.1:"])?;
    let hashes = json(platform, "hash")?;
    let of = |name: &str| -> BTreeSet<String> {
        let all = hashes.as_array().into_iter().flatten();
        all.map(|one| one[name].to_string()).collect()
    };
    ensure!(of("member_id").len() == 3, "{hashes}");
    ensure!(of("hash").len() == 1 && of("revision").len() == 1, "{hashes}");
    chainfire(platform, "hash")?.says(&["all members have the same state"])?;
    ensure!(json(platform, "alarm list")? == Value::Array(vec![]));
    chainfire(platform, "alarm list").map(drop)
}

fn leadership_history_space(platform: &Platform) -> Result<()> {
    let first = leader(&json(platform, "status")?)?;
    let next = MEMBERS.iter().find(|name| **name != first).context("no other")?;
    chainfire(platform, &format!("move-leader {next}"))?.says(&[next, "is now the leader"])?;
    wait::until_ok("the leadership has moved", 20, || {
        let now = leader(&json(platform, "status")?)?;
        ensure!(now == *next, "the leader is {now}");
        Ok(())
    })?;
    refused(
        platform,
        "move-leader nobody",
        NOT_FOUND,
        &["no member `nobody`", "member list"],
    )?;
    chainfire(platform, "compact")?.says(&["compacted the history"])?;
    refused(platform, "compact 1", WRONG_STATE, &["compacted"])?;
    chainfire(platform, "defrag")?.says(&["defragmented"])?;
    chainfire(platform, "alarm disarm")?.says(&["none is active"])?;
    // A command that requires stopped members explains how to stop them.
    refused(platform, "recover", WRONG_STATE, &["hearth down"])?;
    platform.is_healthy(30)
}

/// A child process that is killed on drop.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Starts a fourth member. Its configuration is the first member's, with a different name and ports.
fn start_fourth(platform: &Platform) -> Result<Running> {
    let first = fs::read_to_string(platform.data().join("conf/chainfire-1.toml"))?;
    let (own, members) = first
        .split_once("\n[[chainfire.members]]")
        .context("no members in the file")?;
    let pki = platform.data().join("pki/chainfire-1");
    let pki = pki.to_str().context("the path is not UTF-8")?;
    // Reuse the first member's certificate: every member presents the same identity, `service/chainfire`.
    let own = own
        .replace("chainfire-1", "chainfire-4")
        .replace(&pki.replace("chainfire-1", "chainfire-4"), pki)
        .replace("127.0.0.1:2379", CLIENT)
        .replace("127.0.0.1:2380", PEER);
    let text = format!(
        "{own}\ninitial_cluster_state = \"existing\"\n\n[[chainfire.members]]\nname = \"chainfire-4\"\n\
         client = \"{CLIENT}\"\npeer = \"{PEER}\"\n\n[[chainfire.members]]{members}"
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
    Ok(Running(child))
}

/// Adds a member as a learner, waits for it to catch up, promotes it and removes it.
fn a_fourth_member(platform: &Platform) -> Result<()> {
    // The member is added with the wrong peer URL, which `member update` corrects below.
    let wrong = chainfire(platform, "member add https://127.0.0.1:2397 --learner")?;
    wrong.says(&["start its process now", "member promote"])?;
    let list = json(platform, "member list")?;
    let learners = list.as_array().into_iter().flatten();
    let mut learners = learners.filter(|one| one["learner"] == true);
    let id = learners.next().and_then(|one| one["id"].as_str());
    let id = id.with_context(|| format!("no learner: {list}"))?;
    refused(
        platform,
        "member add https://127.0.0.1:2397",
        WRONG_STATE,
        &["Peer URLs already exists"],
    )?;
    chainfire(platform, &format!("member update {id} https://{PEER}"))?.says(&[PEER])?;
    refused(
        platform,
        &format!("member promote {id}"),
        WRONG_STATE,
        &["retry shortly"],
    )?;
    let mut fourth = start_fourth(platform)?;
    wait::until_ok("the learner has caught up", 90, || {
        chainfire(platform, "member promote chainfire-4")?.says(&["to a voting member"])?;
        Ok(())
    })?;
    let list = json(platform, "member list")?;
    let learners = list.as_array().into_iter().flatten();
    let learners = learners.filter(|one| one["learner"] == true).count();
    ensure!(names(&list)?.len() == 4 && learners == 0, "{list}");
    wait::until_ok("the new member knows of its promotion", 30, || {
        let status = chainfire(platform, &format!("status --endpoint {CLIENT}"))?;
        status.says(&["chainfire-4", "follower"])?;
        Ok(())
    })?;

    chainfire(platform, "member remove chainfire-4")?.says(&["removed", "can be deleted"])?;
    wait::until_ok("the removed member exits", 60, || {
        let ended = fourth.0.try_wait()?;
        ensure!(
            ended.is_some_and(|status| !status.success()),
            "the member has not exited with an error: {ended:?}"
        );
        Ok(())
    })?;
    refused(
        platform,
        "member remove chainfire-4",
        NOT_FOUND,
        &["there is no member", "member list"],
    )?;
    looking(platform)
}

fn backup(platform: &Platform) -> Result<std::path::PathBuf> {
    let folder = platform.sandbox().path();
    let file = folder.join("backup");
    let made = platform.hearth("chainfire backup").arg(&file).ok()?;
    made.says(&["revision", "sha256", "members at backup"])?;
    ensure!(!folder.join("backup.part").exists(), "a partial backup is left");
    let info = platform
        .hearth("-o json chainfire backup-status")
        .arg(&file)
        .ok()?
        .json()?;
    ensure!(
        info["revision"].as_i64() > Some(1) && info["keys"].as_u64() > Some(0),
        "{info}"
    );
    let length = fs::metadata(&file)?.len();
    ensure!(info["bytes"].as_u64() == Some(length), "{length} bytes: {info}");
    let second = platform
        .hearth("-o json chainfire backup --member chainfire-2")
        .arg(folder.join("second"))
        .ok()?
        .json()?;
    ensure!(second["member"] == "chainfire-2", "{second}");

    let mut bytes = fs::read(&file)?;
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    let damaged = folder.join("damaged");
    fs::write(&damaged, &bytes)?;
    let refused = platform
        .hearth("chainfire backup-status")
        .arg(&damaged)
        .refused()?;
    ensure!(refused.code == Some(DEFECT), "{refused}");
    refused.says(&["damaged"])?;
    let absent = platform
        .hearth("chainfire backup-status")
        .arg(folder.join("none"))
        .refused()?;
    ensure!(absent.code == Some(NOT_FOUND), "{absent}");
    Ok(file)
}

/// Creates a user, a project and a VM called `name`. The VM need not be running yet, because only its desired
/// state has to survive.
fn records(platform: &Platform, name: &str) -> Result<()> {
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

/// Checks that exactly the given VMs and users from [`records`] exist, that these users can sign in, and that
/// the VMs run.
fn has_records(platform: &Platform, expected: &[&str], users: &[&str]) -> Result<()> {
    platform.is_healthy(90)?;
    let vms = platform.json("vm list")?;
    ensure!(names(&vms)? == expected, "VMs: {vms}");
    for name in ["before", "between"] {
        let login = platform
            .hearth_as(
                name,
                &format!("login --username {name} --password-stdin --url https://127.0.0.1:8443 --ca"),
            )
            .arg(platform.data().join("pki/ca.crt"))
            .stdin(PASSWORD)
            .run()?;
        ensure!((login.code == Some(0)) == users.contains(&name), "{login}");
    }
    for name in expected {
        platform.settled(name, "running", 120)?;
    }
    looking(platform)
}

/// Exports the cluster's data in etcd's format and serves it from `hearthd`, invoked under the name `etcd`.
fn standalone(platform: &Platform, backup: &std::path::Path) -> Result<()> {
    let folder = platform.sandbox().path();
    let export = |words: &str| {
        platform
            .hearth("-o json chainfire export")
            .dir(folder)
            .words(words)
    };
    let revision = export("converted.db --backup").arg(backup).ok()?.json()?["revision"].clone();
    ensure!(export("live.db").ok()?.json()?["revision"].as_i64() >= revision.as_i64());
    store::etcdctl()
        .dir(folder)
        .words("snapshot status live.db")
        .ok()?;

    std::os::unix::fs::symlink(program("hearthd")?, folder.join("etcd"))?;
    let etcd = || {
        let urls = format!("--listen-client-urls http://{CLIENT} --listen-peer-urls http://{PEER}");
        Cmd::new(folder.join("etcd")).dir(folder).words(&urls)
    };
    etcd().words("restore converted.db").ok()?;
    let _member = Running(etcd().words("--log-level error").into_command().spawn()?);
    let endpoint = format!("--endpoint http://{CLIENT}");
    wait::until_ok("the standalone member serves", 60, || {
        let status = json(platform, &format!("status {endpoint}"))?;
        ensure!(status[0]["revision"].as_i64() >= revision.as_i64(), "{status}");
        Ok(())
    })?;
    refused(
        platform,
        &format!("status --endpoint https://{CLIENT}"),
        BAD_ARGUMENT,
        &["--cacert"],
    )
}

/// Returns the commands in the first code block of a chapter of the Chainfire guide.
fn guided(chapter: &str) -> Result<Vec<String>> {
    let text = fs::read_to_string(root().join("docs/guides/chainfire.md"))?;
    let (_, part) = text
        .split_once(&format!("\n## {chapter}\n"))
        .context("no such chapter")?;
    let block = part.split("```").nth(1).context("no block of commands")?;
    let lines = block
        .lines()
        .map(|line| line.split('#').next().unwrap_or_default().trim());
    Ok(lines.filter(|line| !line.is_empty()).map(str::to_owned).collect())
}

/// Runs a chapter's commands verbatim and returns their outputs. `FILE` and `DATA` are replaced by a backup
/// file and the data directory. `after_down` runs after the first command, which must be `hearth down`.
fn follow(
    platform: &Platform,
    chapter: &str,
    file: &str,
    after_down: impl FnOnce() -> Result<()>,
) -> Result<Vec<Output>> {
    let mut after_down = Some(after_down);
    let mut outputs = vec![];
    let data = platform
        .data()
        .to_str()
        .context("the path is not UTF-8")?
        .to_owned();
    for line in guided(chapter)? {
        let line = line.replace("FILE", file).replace("DATA", &data);
        let command = match line.strip_prefix("hearth ") {
            // The test has no terminal for the confirmation prompt.
            Some("chainfire recover") => platform.hearth("chainfire recover --yes"),
            Some(words) => platform.hearth(words),
            None => Cmd::new("sh").arg("-c").arg(&line),
        };
        outputs.push(command.ok()?);
        if let Some(after_down) = after_down.take() {
            ensure!(
                line == "hearth down",
                "{chapter} does not begin with `hearth down`: {line}"
            );
            after_down()?;
        }
    }
    Ok(outputs)
}

fn two_disks_lost(platform: &Platform) -> Result<()> {
    let before = json(platform, "status")?;
    let old_ids: BTreeSet<String> = ids(&before);
    let outputs = follow(platform, "Two of three disks are lost", "", || {
        refused(platform, "status", UNREACHABLE, &["3 members are not responding"])?;
        // All members' data is still intact, so recovery is refused.
        refused(platform, "recover --yes", WRONG_STATE, &["majority"])?;
        for lost in ["chainfire-1", "chainfire-3"] {
            fs::remove_dir_all(platform.data().join(lost))?;
        }
        refused(platform, "recover", BAD_ARGUMENT, &["--yes"])?;
        let found = json(platform, "inspect")?;
        let sound: Vec<&Value> = found
            .as_array()
            .context("no list")?
            .iter()
            .filter(|one| one["condition"] == "sound")
            .collect();
        ensure!(sound.len() == 1 && sound[0]["member"] == "chainfire-2", "{found}");
        Ok(())
    })?;
    outputs[1].says(&[
        "chainfire-2",
        "chainfire-1, chainfire-2, chainfire-3",
        "before-recovery-",
    ])?;
    let after = json(platform, "status")?;
    ensure!(ids(&after).is_disjoint(&old_ids), "old ids: {before} and {after}");
    let old = newest(&before);
    let new = newest(&after);
    ensure!(new >= old + JUMP, "revision {new} after {old}");
    Ok(())
}

/// Restores the backup, which predates everything that [`records`] created.
fn go_back(platform: &Platform, backup: &std::path::Path) -> Result<()> {
    let file = backup.to_str().context("the path is not UTF-8")?;
    let outputs = follow(platform, "Restore", file, || {
        let words = format!("restore {file}");
        refused(
            platform,
            &words,
            WRONG_STATE,
            &["not empty", "move the directory away"],
        )
    })?;
    outputs[2].says(&[
        "chainfire-1, chainfire-2, chainfire-3",
        "next revision",
        "start the members now",
    ])?;
    Ok(())
}

fn ids(status: &Value) -> BTreeSet<String> {
    let all = status.as_array().into_iter().flatten();
    all.map(|one| one["id"].to_string()).collect()
}

fn newest(status: &Value) -> i64 {
    let all = status.as_array().into_iter().flatten();
    all.filter_map(|one| one["revision"].as_i64()).max().unwrap_or(0)
}
