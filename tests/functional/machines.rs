//! Joins three machines into one cluster with `hearth join`, and checks that the cluster survives the
//! loss of a machine. A fourth machine, `worker`, only runs VMs and has no vote.
//!
//! A join token has the form `NODE.SECRET.HASH`, where the hash identifies the cluster.
//!
//! Covers: kindling-server, kindling-client, hearth-node, hearth::join, hearth::node

mod compute_only;
mod floating_address;
mod os_rollout;
mod rollback;
mod witness;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use hearth_tests::machines::{Machine, Machines};
use hearth_tests::{Cmd, Requirement, exit_code, store, wait};
use serde_json::Value;

use super::disasters::sign_in;

/// Number of concurrent joins that compete for one token.
const CONCURRENT_JOINS: usize = 20;
/// A FlareDB store counts as lost when its last heartbeat is older than this.
const LOST_AFTER_S: u64 = 5;
/// What `db status` shows as the leader of a region that has none.
const NO_LEADER: u64 = 0;

#[test]
fn three_machines_form_a_cluster_that_survives_losing_one() -> Result<()> {
    if test_env::requires_full("upgrading and losing machines of a cluster of four") {
        return Ok(());
    }
    let needs = [
        store::NEEDS_ETCDCTL,
        Requirement::Program("dig", "bind9-dnsutils"),
        Requirement::Program("ping", "iputils-ping"),
        Requirement::Program("curl", "curl"),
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

        let token = create_join_token(first, "")?;
        second
            .hearth(&format!("join {} --token {token}", first.address))
            .ok()?;
        // Simulate a `join` that was interrupted before it wrote the CLI's configuration. `up` must write the
        // file, so that users can sign in on this machine later.
        fs::remove_file(second.data().with_file_name("config.toml"))?;
        second.hearth("up").ok()?;
        check_invalid_tokens(first, third, &token).context("invalid tokens")?;
        // The third machine joins here. Its data directory is that of the winning join.
        let third_data = race_joins(machines, first, third).context("concurrent joins with one token")?;

        check_chainfire_cluster(first, third).context("three voters")?;
        check_database_replication(first).context("the database on three machines")?;
        check_guest_on_second_machine(first).context("a guest on another machine")?;
        check_secret_is_not_stored(machines, &token)?;
        super::upgrade::check_failed_upgrades(machines, first, second).context("upgrades")?;
        crate::faults::cut_off::check_failover(machines, first, second)
            .context("the first machine is cut off")?;

        // Sign in on the second machine while the first is still up, and then lose the first.
        sign_in(second, &first.password()?)?;
        first.cut_power(machines)?;
        check_remaining_machines(machines, second, third, &third_data)
            .context("without the first machine")?;
        check_machine_removal(first, second).context("the first machine is removed")?;
        check_worker_after_removal(first, second, worker).context("the compute-only node")
    })
}

/// Creates a join token, and checks that the command prints only the token, on one line.
pub(crate) fn create_join_token(machine: &Machine, args: &str) -> Result<String> {
    let output = machine.hearth_ok(&format!("node token create {args}"))?;
    let line = output.stdout.trim();
    ensure!(line.lines().count() == 1 && line.len() < 100, "{output}");
    Ok(line.to_owned())
}

/// Checks that `third` cannot join with a token that is used, altered, malformed or revoked.
fn check_invalid_tokens(first: &Machine, third: &Machine, used_token: &str) -> Result<()> {
    let join_refused = |token: &str| {
        let data = third.data().with_file_name("d-refused");
        let output = third
            .hearth_in(&data, &format!("join {} --token {token}", first.address))
            .expect_failure();
        // The data directory that was created for one token cannot be reused with another.
        let _ = fs::remove_dir_all(data);
        output
    };
    join_refused(used_token)?.expect_text(&["was used by another machine"])?;

    // A token is valid only for the node that it names.
    let fresh_token = create_join_token(first, "--name node07 --ttl 1m")?;
    join_refused(&fresh_token.replace("node07", "node08"))?.expect_text(&["unknown join token"])?;

    // Corrupt the part of the token that identifies the cluster.
    let (prefix, hash) = fresh_token.rsplit_once('.').context("no hash")?;
    let (first_letter, rest) = hash.split_at(1);
    let other_letter = if first_letter == "A" { "B" } else { "A" };
    join_refused(&format!("{prefix}.{other_letter}{rest}"))?
        .expect_text(&["does not belong to the cluster"])?;
    join_refused("nonsense")?.expect_text(&["invalid join token"])?;

    // No token is issued for the name of an existing node.
    let name_conflict = first.hearth_output("node token create --name node02")?;
    ensure!(name_conflict.code == Some(exit_code::CONFLICT), "{name_conflict}");
    name_conflict.expect_text(&["in the cluster already"])?;

    // Removing a node that has not joined yet revokes its token.
    first.hearth_ok("node remove node07")?;
    join_refused(&fresh_token)?
        .expect_text(&["unknown join token"])
        .map(drop)
}

/// Starts many joins with one token. Exactly one may succeed and become the third machine, and the others
/// must get no certificates. Returns the winner's data directory.
fn race_joins(machines: &Machines, first: &Machine, third: &Machine) -> Result<PathBuf> {
    let token = create_join_token(first, "--name node03")?;
    let secret = token_secret(&token)?;
    let data_dir = |number: usize| third.data().with_file_name(format!("d{number}"));
    let error_file = |number: usize| third.data().with_file_name(format!("error-{number}"));
    let has_certificates = |number: usize| data_dir(number).join("pki/aegis.crt").exists();

    // Start all joins on `third`, each with its own data directory.
    let mut racers = vec![];
    for number in 0..CONCURRENT_JOINS {
        let command = third.hearth_in(
            &data_dir(number),
            &format!("join {} --token {token}", first.address),
        );
        let errors = fs::File::create(error_file(number))?;
        let child = command
            .into_command()
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(errors)
            .spawn()?;
        racers.push((number, child));
    }

    wait::until_true("a join has received certificates", 120, || {
        Ok((0..CONCURRENT_JOINS).any(has_certificates))
    })?;

    let mut winners = vec![];
    for (number, mut child) in racers {
        let exit_status = wait::until("a join has exited", 240, || Ok(child.try_wait()?))?;
        if exit_status.success() {
            winners.push(data_dir(number));
        }
    }

    // The processes that the winner has started must not carry the token.
    check_secret_is_not_in_process_list(machines, secret)?;

    let certified_count = (0..CONCURRENT_JOINS)
        .filter(|number| has_certificates(*number))
        .count();
    let has_one_winner = winners.len() == 1 && certified_count == 1;
    if !has_one_winner {
        for number in 0..CONCURRENT_JOINS {
            let errors = fs::read_to_string(error_file(number)).unwrap_or_default();
            println!("{number}: {errors}");
        }
    }
    ensure!(
        has_one_winner,
        "{winners:?} joined, {certified_count} have certificates"
    );
    check_secret_is_not_stored(machines, &token)?;
    winners.pop().context("no join succeeded")
}

fn token_secret(token: &str) -> Result<&str> {
    token.split('.').nth(1).context("no secret")
}

fn check_secret_is_not_in_process_list(machines: &Machines, secret: &str) -> Result<()> {
    let exposing_processes: Vec<_> = machines
        .processes()
        .into_iter()
        .filter(|(_, line)| line.contains(secret))
        .collect();
    ensure!(
        exposing_processes.is_empty(),
        "the list of processes shows the token: {exposing_processes:?}"
    );
    Ok(())
}

/// Checks that no file on any machine contains the token's secret.
fn check_secret_is_not_stored(machines: &Machines, token: &str) -> Result<()> {
    let secret = token_secret(token)?;
    let grep_output = Cmd::new("grep")
        .words("--recursive --text --files-with-matches --fixed-strings --devices=skip -e")
        .arg(secret)
        .arg(machines.path())
        .run()?;
    ensure!(
        grep_output.stdout.is_empty(),
        "the token is stored in {}",
        grep_output.stdout
    );
    Ok(())
}

/// Builds an `etcdctl` command that connects to the machine's own Chainfire member.
fn etcdctl(machine: &Machine, args: &str) -> Cmd {
    machine.run("etcdctl").env("ETCDCTL_API", "3").words(args)
}

fn check_chainfire_cluster(first: &Machine, third: &Machine) -> Result<()> {
    wait::until_ok("all three members vote", 60, || {
        let members = etcdctl(first, "member list -w json").ok()?.json()?;
        let members = members["members"].as_array().context("no members")?;
        let all_vote = members.iter().all(|member| member["isLearner"] != true);
        ensure!(members.len() == 3 && all_vote, "{members:?}");
        Ok(())
    })?;
    check_write_is_visible(first, third, "first")
}

fn check_write_is_visible(writer: &Machine, reader: &Machine, value: &str) -> Result<()> {
    etcdctl(writer, "put /test/from").arg(value).ok()?;
    let read = etcdctl(reader, "get --print-value-only /test/from").ok()?;
    ensure!(read.stdout.trim() == value, "{read}");
    Ok(())
}

/// Waits until every FlareDB region has a replica on each machine, and creates the database `outlives`.
fn check_database_replication(machine: &Machine) -> Result<()> {
    wait::until_ok("every region has three replicas", 180, || {
        let status = machine.hearth("-o json db status").ok()?.json()?;
        let regions = status["regions"].as_array().context("no regions")?;
        let is_replicated = |region: &&Value| {
            region["stores"]
                .as_array()
                .is_some_and(|stores| stores.len() == 3)
        };
        let under_replicated_count = regions.iter().filter(|region| !is_replicated(region)).count();
        ensure!(
            !regions.is_empty() && under_replicated_count == 0,
            "{under_replicated_count} of {}",
            regions.len()
        );
        Ok(())
    })?;
    machine.hearth_ok("db create outlives").map(drop)
}

fn check_guest_on_second_machine(first: &Machine) -> Result<()> {
    first.hearth_ok("node label node02 place=second")?;
    // The idempotency key makes it safe to retry the request.
    first.hearth_ok(
        "--idempotency-key web vm create web --image tiny --memory 96MiB --node-label place=second --wait",
    )?;
    let vm = first.hearth_ok("-o json vm show web")?.json()?;
    ensure!(vm["node"] == "node02", "{vm}");
    // Open the console on the first machine, although the VM's agent is connected to the second one's server.
    hearth_tests::guest::Console::open(first.hearth("vm console web"))?.log_in("web")?;

    // Only guests in the routed range 10.77.0.0/16 can be reached from other machines.
    let address = vm["address"].as_str().context("no address")?;
    if !address.starts_with("10.77.") {
        test_env::unsupported("guests have a user network here, which ends at their machine");
        return Ok(());
    }
    wait::until_ok("the guest is reached from the first machine", 240, || {
        first.run("ping").words("-c 1 -W 2").arg(address).ok().map(drop)
    })?;
    wait::until_ok("the guest's name resolves on the first machine", 120, || {
        let dig_output = first
            .run("dig")
            .words("@127.0.0.1 -p 5300 +short web.default.hearth.internal")
            .ok()?;
        ensure!(dig_output.stdout.trim() == address, "{dig_output}");
        Ok(())
    })
}

/// Checks that Chainfire, FlareDB, sign-in and VMs still work after the first machine has lost power. Expects
/// the database `outlives` and the VM `web`.
fn check_remaining_machines(
    machines: &Machines,
    second: &Machine,
    third: &Machine,
    third_data: &Path,
) -> Result<()> {
    second.wait_for_failover()?;
    check_write_is_visible(second, third, "second")?;

    wait::until_ok("the database has leaders for all regions", 60, || {
        let status = second.hearth("-o json db status").ok()?.json()?;
        let stores = status["stores"].as_array().context("no stores")?;
        // `heard_s` is the age of a store's last heartbeat.
        let lost_store = stores
            .iter()
            .find(|store| store["heard_s"].as_u64().is_none_or(|age_s| age_s > LOST_AFTER_S));
        let lost_id = lost_store.context("no store is reported as lost yet")?["store"].clone();
        let regions = status["regions"].as_array().context("no regions")?;
        let all_have_leaders = regions
            .iter()
            .all(|region| region["leader"] != lost_id && region["leader"] != NO_LEADER);
        ensure!(all_have_leaders, "{status}");
        Ok(())
    })?;
    second.hearth_ok("db set outlives --quota-rps 7")?;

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
fn check_worker_after_removal(first: &Machine, second: &Machine, worker: &Machine) -> Result<()> {
    wait::until_ok("the worker uses the two remaining machines", 120, || {
        worker.hearth("status --local").ok()?;
        let node = second.hearth("-o json node show worker").ok()?.json()?;
        ensure!(node["state"] == "ready", "{node}");

        // The worker's list of control-plane addresses has one line per machine.
        let known_addresses = fs::read_to_string(worker.data().join("relay/control-plane"))?;
        ensure!(known_addresses.lines().count() == 2, "{known_addresses}");
        ensure!(
            known_addresses.lines().all(|address| address != first.address),
            "{known_addresses}"
        );

        // The worker also refuses the removed machine's certificates.
        let revoked = fs::read_to_string(worker.data().join("pki/refused-machines"))?;
        ensure!(revoked.contains("node01-"), "{revoked}");
        Ok(())
    })
}

/// Removes the first machine, and checks that its certificates are refused and that the two remaining
/// Chainfire members accept writes.
fn check_machine_removal(first: &Machine, second: &Machine) -> Result<()> {
    let pki = first.data().join("pki");
    // Asks Aegis on the second machine to identify a certificate of the first. `first` can still run `curl`,
    // because a simulated power cut only kills its processes.
    let whoami = || {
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
    let before = whoami()?;
    ensure!(before.stdout.contains("service/plasmavmc"), "{before}");

    second.hearth_ok("node remove node01")?;
    let nodes = second.hearth_ok("node list")?;
    ensure!(!nodes.stdout.contains("node01"), "{nodes}");
    wait::until_ok("the removed machine's certificates are refused", 60, || {
        let after = whoami()?;
        ensure!(after.code != Some(0), "{after}");
        Ok(())
    })?;

    let members = etcdctl(second, "member list -w json").ok()?.json()?;
    let member_count = members["members"].as_array().map(Vec::len);
    ensure!(member_count == Some(2), "{members}");
    check_write_is_visible(second, second, "two")
}
