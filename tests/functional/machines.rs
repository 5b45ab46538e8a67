//! Joins three machines into one cluster with the README's commands, and checks that the cluster survives the
//! loss of a machine.
//!
//! Covers: kindling-server, kindling-client, hearth-node, hearth::join, hearth::node

mod compute_only;
mod rollback;
mod witness;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use hearth_tests::machines::{Machine, Machines};
use hearth_tests::{Cmd, Need, store, wait};
use serde_json::Value;

use super::disasters::sign_in;

/// Number of concurrent joins that compete for one token.
const RACERS: usize = 20;

#[test]
fn three_machines_are_one_cluster_and_any_may_be_lost() -> Result<()> {
    if test_env::requires_full("upgrading and losing machines of a cluster of four") {
        return Ok(());
    }
    let needs = [
        store::NEED,
        Need::Program("dig", "bind9-dnsutils"),
        Need::Program("ping", "iputils-ping"),
        Need::Program("curl", "curl"),
    ];
    Machines::scenario(4, &needs, |machines| {
        let first = machines.get(1)?;
        let second = machines.get(2)?;
        let third = machines.get(3)?;
        first
            .hearth(&format!("up --no-first-vm --address {}", first.address))
            .ok()?;
        // The worker joins while the first machine is the only control-plane node, and must survive the loss
        // of that machine.
        let worker = machines.get(4)?;
        compute_only::join(first, worker, "worker")?;
        let token = token(first, "")?;
        second
            .hearth(&format!("join {} --token {token}", first.address))
            .ok()?;
        // Simulate an interrupted `join`: `up` must complete it, so that users can sign in on this machine
        // later.
        fs::remove_file(second.data().with_file_name("config.toml"))?;
        second.hearth("up").ok()?;
        refusals(first, third, &token).context("invalid tokens")?;
        let third_data = race(machines, first, third).context("concurrent joins with one token")?;
        is_one_store(first, third).context("three voters")?;
        is_one_database(first).context("the database on three machines")?;
        guest_elsewhere(first).context("a guest on another machine")?;
        no_secret_lies_about(machines, &token)?;
        super::upgrade::check(machines, first, second).context("upgrades")?;
        crate::faults::cut_off::check(machines, first, second).context("the first machine is cut off")?;

        sign_in(second, &first.password()?)?;
        first.cut_power(machines)?;
        goes_on(machines, second, third, &third_data).context("without the first machine")?;
        removed(first, second).context("the first machine is removed")?;
        worker_goes_on(first, second, worker).context("the compute-only node")
    })
}

/// Creates a join token, and checks that the command prints only the token, on one line.
pub(crate) fn token(at: &Machine, words: &str) -> Result<String> {
    let output = at.done(&format!("node token create {words}"))?;
    let line = output.stdout.trim();
    ensure!(line.lines().count() == 1 && line.len() < 100, "{output}");
    Ok(line.to_owned())
}

fn refusals(first: &Machine, third: &Machine, used: &str) -> Result<()> {
    let join = |token: &str| {
        let data = third.data().with_file_name("d-refused");
        let output = third
            .hearth_in(&data, &format!("join {} --token {token}", first.address))
            .refused();
        // The data directory that was created for one token cannot be reused with another.
        let _ = fs::remove_dir_all(data);
        output
    };
    join(used)?.says(&["was used by another machine"])?;
    let fresh = token(first, "--name node07 --ttl 1m")?;
    join(&fresh.replace("node07", "node08"))?.says(&["unknown join token"])?;
    let (start, hash) = fresh.rsplit_once('.').context("no hash")?;
    let (first_letter, rest) = hash.split_at(1);
    let other = if first_letter == "A" { "B" } else { "A" };
    join(&format!("{start}.{other}{rest}"))?.says(&["does not belong to the cluster"])?;
    join("nonsense")?.says(&["invalid join token"])?;
    let taken = first.ask("node token create --name node02")?;
    ensure!(taken.code == Some(7), "{taken}");
    taken.says(&["in the cluster already"])?;
    first.done("node remove node07")?;
    join(&fresh)?.says(&["unknown join token"]).map(drop)
}

/// Starts many joins with one token. Exactly one may succeed and become the third machine, and the others
/// must get no certificates. Returns the winner's data directory.
fn race(machines: &Machines, first: &Machine, third: &Machine) -> Result<PathBuf> {
    let token = token(first, "--name node03")?;
    let secret = token.split('.').nth(1).context("no secret")?;
    let folder = |number: usize| third.data().with_file_name(format!("d{number}"));
    let mut racers = vec![];
    for number in 0..RACERS {
        let command = third.hearth_in(
            &folder(number),
            &format!("join {} --token {token}", first.address),
        );
        let errors = fs::File::create(third.data().with_file_name(format!("error-{number}")))?;
        let child = command
            .into_command()
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(errors)
            .spawn()?;
        racers.push((number, child));
    }
    // By the time a join sends its request, it has removed the token from its command line.
    wait::until("a join has received certificates", 120, || {
        Ok((0..RACERS)
            .any(|number| folder(number).join("pki/aegis.crt").exists())
            .then_some(()))
    })?;
    let mut winners = vec![];
    for (number, mut child) in racers {
        let ended = wait::until("a join has exited", 240, || Ok(child.try_wait()?))?;
        if ended.success() {
            winners.push(folder(number));
        }
    }
    let shown: Vec<_> = machines
        .processes()
        .into_iter()
        .filter(|(_, line)| line.contains(secret))
        .collect();
    ensure!(
        shown.is_empty(),
        "the list of processes shows the token: {shown:?}"
    );
    let served = (0..RACERS)
        .filter(|number| folder(*number).join("pki/aegis.crt").exists())
        .count();
    if winners.len() != 1 || served != 1 {
        for number in 0..RACERS {
            let errors = third.data().with_file_name(format!("error-{number}"));
            println!("{number}: {}", fs::read_to_string(errors).unwrap_or_default());
        }
    }
    ensure!(
        winners.len() == 1 && served == 1,
        "{winners:?} joined, {served} have certificates"
    );
    no_secret_lies_about(machines, &token)?;
    winners.pop().context("no join succeeded")
}

/// Checks that no file on any machine contains the token's secret.
fn no_secret_lies_about(machines: &Machines, token: &str) -> Result<()> {
    let secret = token.split('.').nth(1).context("no secret")?;
    let found = Cmd::new("grep")
        .words("--recursive --text --files-with-matches --fixed-strings --devices=skip -e")
        .arg(secret)
        .arg(machines.path())
        .run()?;
    ensure!(found.stdout.is_empty(), "the token is stored in {}", found.stdout);
    Ok(())
}

/// Builds an `etcdctl` command that connects to the machine's own Chainfire member.
fn etcdctl(at: &Machine, words: &str) -> Cmd {
    at.run("etcdctl").env("ETCDCTL_API", "3").words(words)
}

fn is_one_store(first: &Machine, third: &Machine) -> Result<()> {
    wait::until_ok("all three members vote", 60, || {
        let members = etcdctl(first, "member list -w json").ok()?.json()?;
        let members = members["members"].as_array().context("no members")?;
        let vote = members.iter().all(|member| member["isLearner"] != true);
        ensure!(members.len() == 3 && vote, "{members:?}");
        Ok(())
    })?;
    write_is_read(first, third, "first")
}

fn write_is_read(writer: &Machine, reader: &Machine, value: &str) -> Result<()> {
    etcdctl(writer, "put /test/from").arg(value).ok()?;
    let read = etcdctl(reader, "get --print-value-only /test/from").ok()?;
    ensure!(read.stdout.trim() == value, "{read}");
    Ok(())
}

/// Waits until every FlareDB region has a replica on each machine, and creates a database.
fn is_one_database(at: &Machine) -> Result<()> {
    wait::until_ok("every region has three replicas", 180, || {
        let status = at.hearth("-o json db status").ok()?.json()?;
        let regions = status["regions"].as_array().context("no regions")?;
        let full = |region: &&Value| {
            region["stores"]
                .as_array()
                .is_some_and(|stores| stores.len() == 3)
        };
        let missing = regions.iter().filter(|region| !full(region)).count();
        ensure!(
            !regions.is_empty() && missing == 0,
            "{missing} of {}",
            regions.len()
        );
        Ok(())
    })?;
    at.done("db create outlives").map(drop)
}

fn guest_elsewhere(first: &Machine) -> Result<()> {
    first.done("node label node02 place=second")?;
    // The idempotency key makes it safe to retry the request.
    first.done(
        "--idempotency-key web vm create web --image tiny --memory 96MiB --node-label place=second --wait",
    )?;
    let vm = first.done("-o json vm show web")?.json()?;
    ensure!(vm["node"] == "node02", "{vm}");
    // The console must work across servers: the VM's agent is connected to the server on its own machine.
    hearth_tests::guest::Console::open(first.hearth("vm console web"))?.log_in("web")?;
    let address = vm["address"].as_str().context("no address")?;
    if !address.starts_with("10.77.") {
        test_env::unsupported("guests have a user network here, which ends at their machine");
        return Ok(());
    }
    wait::until_ok("the guest is reached from the first machine", 240, || {
        first.run("ping").words("-c 1 -W 2").arg(address).ok().map(drop)
    })?;
    wait::until_ok("the guest's name resolves on the first machine", 120, || {
        let answer = first
            .run("dig")
            .words("@127.0.0.1 -p 5300 +short web.default.hearth.internal")
            .ok()?;
        ensure!(answer.stdout.trim() == address, "{answer}");
        Ok(())
    })
}

/// Checks that Chainfire, FlareDB, sign-in and VMs still work on the remaining machines.
fn goes_on(machines: &Machines, second: &Machine, third: &Machine, third_data: &Path) -> Result<()> {
    second.wait_for_failover()?;
    write_is_read(second, third, "second")?;
    wait::until_ok("the database has leaders for all regions", 60, || {
        let status = second.hearth("-o json db status").ok()?.json()?;
        let stores = status["stores"].as_array().context("no stores")?;
        let lost = stores
            .iter()
            .find(|store| store["heard_s"].as_u64().is_none_or(|s| s > 5));
        let lost = lost.context("no store is reported as lost yet")?["store"].clone();
        let regions = status["regions"].as_array().context("no regions")?;
        let led = regions
            .iter()
            .all(|region| region["leader"] != lost && region["leader"] != 0);
        ensure!(led, "{status}");
        Ok(())
    })?;
    second.done("db set outlives --quota-rps 7")?;
    sign_in(second, &machines.get(1)?.password()?)?;
    wait::until_ok("the second machine shows its guest", 60, || {
        let vm = second.hearth("-o json vm show web").ok()?.json()?;
        ensure!(vm["state"] == "running", "{vm}");
        Ok(())
    })?;
    wait::until_ok("everything on the third machine is ready", 120, || {
        third.hearth_in(third_data, "status --local").ok().map(drop)
    })
}

/// Checks that the worker has learned of the control-plane nodes that joined after it, and of the first
/// machine's removal.
fn worker_goes_on(first: &Machine, second: &Machine, worker: &Machine) -> Result<()> {
    wait::until_ok("the worker uses the two remaining machines", 120, || {
        worker.hearth("status --local").ok()?;
        let node = second.hearth("-o json node show worker").ok()?.json()?;
        ensure!(node["state"] == "ready", "{node}");
        let known = fs::read_to_string(worker.data().join("relay/control-plane"))?;
        ensure!(
            known.lines().count() == 2 && known.lines().all(|address| address != first.address),
            "{known}"
        );
        let revoked = fs::read_to_string(worker.data().join("pki/refused-machines"))?;
        ensure!(revoked.contains("node01-"), "{revoked}");
        Ok(())
    })
}

/// Removes the first machine, and checks that its certificates are refused and that the two remaining
/// Chainfire members accept writes.
fn removed(first: &Machine, second: &Machine) -> Result<()> {
    let pki = first.data().join("pki");
    let ask = || {
        first
            .run("curl")
            .words("--silent --show-error --max-time 10 --cacert")
            .arg(pki.join("ca.crt"))
            .arg("--cert")
            .arg(pki.join("plasmavmc.crt"))
            .arg("--key")
            .arg(pki.join("plasmavmc.key"))
            .arg(format!("https://{}:8443/v1/whoami", second.address))
            .run()
    };
    let before = ask()?;
    ensure!(before.stdout.contains("service/plasmavmc"), "{before}");
    second.done("node remove node01")?;
    let nodes = second.done("node list")?;
    ensure!(!nodes.stdout.contains("node01"), "{nodes}");
    wait::until_ok("the removed machine's certificates are refused", 60, || {
        let after = ask()?;
        ensure!(after.code != Some(0), "{after}");
        Ok(())
    })?;
    let members = etcdctl(second, "member list -w json").ok()?.json()?;
    let left = members["members"].as_array().map(Vec::len);
    ensure!(left == Some(2), "{members}");
    write_is_read(second, second, "two")
}
