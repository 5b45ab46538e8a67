//! Tests restoring a cluster backup while the original cluster is still running on the same network. A drill
//! is a trial restore, which must not affect anything outside its own machines.
//!
//! `live` is the machine of the original cluster, and `spare` the machine on which its backup is restored.
//! The scripts run in `$HOME/..`, a directory that all machines share.
//!
//! Covers: plasmavmc-backups, hearth-service, hearth-node, hearth::cluster::restore

use std::fs;

use anyhow::{Context, Result, ensure};
use hearth_tests::machines::Machine;
use hearth_tests::wait;

use super::{join, scenario, with_light_image};

/// TLS ports of the services on a control-plane node.
const SERVICE_PORTS: [u16; 10] = [2379, 2380, 2389, 8081, 8443, 8444, 8445, 8448, 8450, 20160];
const GUEST_TAP_PREFIX: &str = "hv";

/// Gives the original cluster things that a drill could disturb: shared storage, a DNS secondary to notify,
/// and a backup target.
const LIVE_SETUP_SCRIPT: &str = r#"
cd "$HOME/.."
echo a-long-passphrase > passphrase
mkdir shared
touch shared/.hearth-shared
hearth cluster init --address 10.90.0.1
hearth config set agent.shared_dir "$PWD/shared"
hearth config set flashdns.transfers.notify '["10.90.0.1:5353"]'
hearth up --no-first-vm
hearth db create shop --project default
hearth db put shop --mode txn key from-before
hearth vm create web --disk 16MiB --memory 96MiB --wait
hearth volume create data --size 1MiB --class shared --wait
head -c 1M /dev/urandom > data.raw
hearth volume upload data data.raw
hearth backup target create nas --directory "$PWD/nas" --passphrase-file passphrase
hearth cluster backup create --disks --wait
"#;
const RESTORE_SCRIPT: &str = r#"cd "$HOME/.."; hearth cluster restore --directory nas --passphrase-file passphrase --address 10.90.0.2"#;
/// Prints the path, size and modification time of every file in the backup target and the shared storage.
const LIST_STORAGE_SCRIPT: &str = r#"cd "$HOME/.."; find nas shared -printf '%p %s %T@\n' | sort"#;
/// Starts to count the IP packets that leave the machine, for [`check_no_packets_sent`].
const COUNT_PACKETS_SCRIPT: &str = "nft 'add table ip watch; add chain ip watch out { type filter hook postrouting priority 0; }; \
    add rule ip watch out oifname eth0 counter'";

/// Returns [`LIVE_SETUP_SCRIPT`] without the lines that contain one of `commands`.
fn setup_script_without(commands: &[&str]) -> String {
    let is_needed = |line: &&str| !commands.iter().any(|command| line.contains(*command));
    let lines: Vec<&str> = LIVE_SETUP_SCRIPT.lines().filter(is_needed).collect();
    lines.join("\n")
}

fn check_no_packets_sent(spare: &Machine) -> Result<()> {
    spare
        .shell("nft list table ip watch")
        .ok()?
        .expect_text(&["counter packets 0 "])
        .map(drop)
}

/// Returns whether `server` accepts `client` on `port`. Connects with the operator's certificate and verifies
/// only the CA, as earlier releases do.
fn can_connect(client: &Machine, server: &Machine, port: u16) -> Result<bool> {
    let curl =
        "cd $HEARTH_DATA_DIR/pki; curl --silent --noproxy '*' --cacert ca.crt --cert root.crt --key root.key";
    let output = client
        .shell(&format!("{curl} https://{}:{port}/readyz", server.address))
        .run()?;
    Ok(output.code == Some(0))
}

/// Checks that each cluster rejects the other's certificates, and that both have the backed-up data.
fn check_clusters_are_isolated(live: &Machine, spare: &Machine) -> Result<()> {
    for port in SERVICE_PORTS {
        ensure!(
            can_connect(spare, spare, port)?,
            "port {port} refuses its own cluster"
        );
        ensure!(
            !can_connect(live, spare, port)? && !can_connect(spare, live, port)?,
            "port {port} serves the other cluster"
        );
    }
    for machine in [live, spare] {
        machine
            .hearth_ok("db get shop --mode txn key")?
            .expect_text(&["from-before"])?;
    }
    Ok(())
}

#[test]
fn a_drill_changes_nothing_outside_its_machines() -> Result<()> {
    scenario(3, |machines| {
        let live = machines.get(1)?;
        let spare = machines.get(2)?;

        // The setup script makes a backup with the disks. The second, newer backup has no disks.
        with_light_image(live.shell(LIVE_SETUP_SCRIPT))?.ok()?;
        let backups = live.hearth_ok("-o json cluster backup list")?.json()?;
        let backup = backups[0]["id"].as_str().context("no id")?;
        live.hearth_ok("cluster backup create --wait")?;
        let storage_before = live.shell(LIST_STORAGE_SCRIPT).ok()?.stdout;

        // A restore picks the newest backup by default. It is refused because that backup has no disks, and
        // the error names the earlier backup. The drill then restores the earlier backup.
        spare.shell(COUNT_PACKETS_SCRIPT).ok()?;
        spare
            .shell(RESTORE_SCRIPT)
            .expect_failure()?
            .expect_text(&["holds no disks", backup])?;
        spare.shell(&format!("{RESTORE_SCRIPT} --drill {backup}")).ok()?;
        // A real restore cannot follow on the same machine.
        spare
            .shell(RESTORE_SCRIPT)
            .expect_failure()?
            .expect_text(&["was started with --drill"])?;

        check_drill_is_usable(spare, backup)?;
        check_drill_has_no_side_effects(live, spare, backup, &storage_before)?;
        check_clusters_are_isolated(live, spare)?;

        // A node that joins the drill is isolated too: its guests get only user-mode networking.
        join(machines.get(3)?, spare, "--roles compute")?;
        wait::until_ok("the joined node is part of the drill", 60, || {
            let nodes = spare.hearth_ok("-o json node list")?.json()?;
            ensure!(nodes[1]["network_mode"] == "user", "{nodes}");
            Ok(())
        })?;

        // The original reports a repository that is no longer mounted.
        fs::rename(machines.path().join("nas"), machines.path().join("unmounted"))?;
        live.hearth("status")
            .expect_failure()?
            .expect_text(&["the repository of the backup target nas is missing"])
            .map(drop)
    })
}

/// The cluster is still a drill after a restart. Its VM and volume are usable.
fn check_drill_is_usable(spare: &Machine, backup: &str) -> Result<()> {
    spare.shell("hearth down; hearth up").ok()?;
    spare
        .hearth_output("status")?
        .expect_text(&["this cluster is a restore drill"])?;
    ensure!(spare.hearth_ok("-o json vm show web")?.json()?["state"] == "stopped");
    spare.hearth_ok("vm start web --wait")?;
    spare
        .shell(r#"cd "$HOME"; hearth volume download data data.raw; cmp data.raw ../data.raw"#)
        .ok()?;
    spare.hearth_ok("volume delete data --wait")?;
    spare.hearth_ok(&format!("cluster backup verify {backup}"))?;
    Ok(())
}

fn check_drill_has_no_side_effects(
    live: &Machine,
    spare: &Machine,
    backup: &str,
    storage_before: &str,
) -> Result<()> {
    // The drill writes neither to the original's storage nor to the network.
    for write in [
        "backup create web",
        "cluster backup create",
        "backup target gc nas",
        &format!("cluster backup delete {backup}"),
    ] {
        spare
            .hearth(write)
            .expect_failure()?
            .expect_text(&["restore drill"])?;
    }
    ensure!(
        live.shell(LIST_STORAGE_SCRIPT).ok()?.stdout == storage_before,
        "the drill has changed the original's storage"
    );
    // The drill has created no tap device for a guest, and has not turned proxy ARP on.
    let links = spare
        .shell("ip -brief link; cat /proc/sys/net/ipv4/conf/eth0/proxy_arp")
        .ok()?;
    let has_guest_tap = links.stdout.contains(GUEST_TAP_PREFIX);
    let is_proxy_arp_off = links.stdout.ends_with("\n0\n");
    ensure!(!has_guest_tap, "{links}");
    ensure!(is_proxy_arp_off, "{links}");
    check_no_packets_sent(spare)?;
    Ok(())
}

#[test]
fn a_restored_cluster_never_contacts_its_original() -> Result<()> {
    scenario(2, |machines| {
        let live = machines.get(1)?;
        let spare = machines.get(2)?;
        // This cluster needs no special settings, volume or VM.
        let setup = setup_script_without(&["config set", "volume", "vm create"]);
        with_light_image(live.shell(&setup))?.ok()?;
        spare.shell(COUNT_PACKETS_SCRIPT).ok()?;
        spare.shell(RESTORE_SCRIPT).ok()?;
        // Whatever `status` reports, it must send no packet either.
        spare.hearth_output("status")?;
        check_no_packets_sent(spare)?;
        check_clusters_are_isolated(live, spare)?;
        check_delete_and_cancel_during_backup(live)?;

        // Files left on a machine by an earlier restore must not affect the cluster that it joins.
        reset_and_plant_restore_markers(spare)?;
        // The reset has removed the cached result of the slow KVM probe.
        machines.share_kvm_verdict()?;
        join(spare, live, "")?;
        live.hearth_ok("node machines")?
            .expect_text(&[&live.address, &spare.address])
            .map(drop)
    })
}

/// Resets a restored machine, and creates both forms of the marker that a restore leaves behind. One is the
/// file `restored`. The other is a file named after the incarnation, which is the restore's unique id.
fn reset_and_plant_restore_markers(machine: &Machine) -> Result<()> {
    let read_incarnation = "cd $HEARTH_DATA_DIR; old=$(cat pki/incarnation)";
    let reset_from_home_dir = "cd; hearth reset --yes";
    // `d` in the home directory is the machine's data directory.
    let plant_markers = "mkdir -p d/kindling; touch d/kindling/{restored,$old}";
    let script = format!("{read_incarnation}; {reset_from_home_dir}; {plant_markers}");
    machine.shell(&script).ok().map(drop)
}

#[test]
fn a_restored_vm_does_not_rely_on_the_originals_replica() -> Result<()> {
    if test_env::requires_full("restoring a replicated VM") {
        return Ok(());
    }
    scenario(3, |machines| {
        let live = machines.get(1)?;
        let spare = machines.get(2)?;
        live.shell(&setup_script_without(&["config set", "volume"]))
            .ok()?;
        join(machines.get(3)?, live, "--roles compute")?;
        live.hearth_ok("vm stop web --force --wait")?;
        live.hearth_ok("vm replication set web --wait")?;
        live.hearth_ok("cluster backup create --disks --wait")?;

        // The restored VM must not count the replica on the original cluster's node as its own.
        spare.shell(COUNT_PACKETS_SCRIPT).ok()?;
        spare.shell(RESTORE_SCRIPT).ok()?;
        let replication = spare.hearth_ok("-o json vm replication show web")?.json()?;
        ensure!(replication["ready"] == false, "{replication}");
        check_no_packets_sent(spare)?;

        // A restore onto a single node reports that it cannot keep the replication.
        spare.hearth_ok("reset --yes")?;
        machines.share_kvm_verdict()?;
        let output = spare.shell(&format!("{RESTORE_SCRIPT} --single-node")).ok()?;
        output.expect_text(&["the replication of"]).map(drop)
    })
}

/// Deletes a volume during a cluster backup, then cancels a second backup. The agent is suspended so that the
/// backup waits at the first volume in the meantime.
fn check_delete_and_cancel_during_backup(machine: &Machine) -> Result<()> {
    machine
        .shell("for name in first second; do hearth volume create $name --size 1MiB --wait; done")
        .ok()?;
    let agent = machine.pid("agent-node01")?;
    let last_run = || {
        let mut status = machine.hearth_ok("-o json cluster backup status")?.json()?;
        anyhow::Ok(status["runs"][0].take())
    };

    let start_stalled_backup = || {
        let script = format!("kill -STOP {agent}; hearth cluster backup create --disks");
        machine.shell(&script).ok()
    };
    let resume_agent = format!("kill -CONT {agent}");

    // The backup succeeds although `second` is deleted before its turn.
    start_stalled_backup()?;
    wait::until_true("the backup reaches the first volume", 60, || {
        Ok(last_run()?["step"] == "copying volume default/first")
    })?;
    machine
        .shell(&format!("hearth volume delete second; {resume_agent}"))
        .ok()?;
    let run = wait::until("the backup ends", 120, || {
        let run = last_run()?;
        let has_ended = run["state"] != "running";
        Ok(if has_ended { Some(run) } else { None })
    })?;
    ensure!(run["state"] == "succeeded", "{run}");
    machine
        .hearth_ok(&format!("op wait {}", run["id"].as_str().unwrap_or_default()))?
        .expect_text(&["cluster_backup", "is intact"])?;

    // A cancelled backup counts as failed.
    start_stalled_backup()?;
    let stalled_run = last_run()?;
    let cancel = format!("hearth op cancel {} --wait; {resume_agent}", stalled_run["id"]);
    machine.shell(&cancel).ok()?.expect_text(&["cancelled by"])?;
    ensure!(last_run()?["state"] == "failed");
    machine
        .hearth_ok("op list --cluster")?
        .expect_text(&["cluster_backup", "cancelled by"])?;
    Ok(())
}
