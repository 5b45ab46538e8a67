//! Tests restoring a cluster backup while the original cluster is still running on the same network.
//!
//! Covers: plasmavmc-backups, hearth-service, hearth-node, hearth::cluster_restore

use std::fs;

use anyhow::{Context, Result, ensure};
use hearth_tests::machines::Machine;
use hearth_tests::wait;

use super::{join, scenario, with_light_image};

const LIVE: &str = r#"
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
const RESTORE: &str = r#"cd "$HOME/.."; hearth cluster restore --directory nas --passphrase-file passphrase --address 10.90.0.2"#;
const STORAGE: &str = r#"cd "$HOME/.."; find nas shared -printf '%p %s %T@\n' | sort"#;
const COUNT_PACKETS: &str = "nft 'add table ip watch; add chain ip watch out { type filter hook postrouting priority 0; }; \
    add rule ip watch out oifname eth0 counter'";

fn has_sent_nothing(spare: &Machine) -> Result<()> {
    spare
        .shell("nft list table ip watch")
        .ok()?
        .says(&["counter packets 0 "])
        .map(drop)
}

/// Returns whether `server` accepts `client` on `port`. Connects with the operator's certificate and verifies
/// only the CA, as earlier releases do.
fn is_served(client: &Machine, server: &Machine, port: u16) -> Result<bool> {
    let curl =
        "cd $HEARTH_DATA_DIR/pki; curl --silent --noproxy '*' --cacert ca.crt --cert root.crt --key root.key";
    Ok(client
        .shell(&format!("{curl} https://{}:{port}/readyz", server.address))
        .run()?
        .code
        == Some(0))
}

/// Checks that each cluster rejects the other's certificates, and that both have the backed-up data.
fn are_apart(live: &Machine, spare: &Machine) -> Result<()> {
    for port in [2379, 2380, 2389, 8081, 8443, 8444, 8445, 8448, 8450, 20160] {
        ensure!(
            is_served(spare, spare, port)?,
            "port {port} refuses its own cluster"
        );
        ensure!(
            !is_served(live, spare, port)? && !is_served(spare, live, port)?,
            "port {port} serves the other cluster"
        );
    }
    for machine in [live, spare] {
        machine
            .done("db get shop --mode txn key")?
            .says(&["from-before"])?;
    }
    Ok(())
}

#[test]
fn a_drill_changes_nothing_outside_its_machines() -> Result<()> {
    scenario(3, |machines| {
        let live = machines.get(1)?;
        let spare = machines.get(2)?;
        with_light_image(live.shell(LIVE))?.ok()?;
        let listed = live.done("-o json cluster backup list")?.json()?;
        let backup = listed[0]["id"].as_str().context("no id")?;
        live.done("cluster backup create --wait")?;
        let storage = live.shell(STORAGE).ok()?.stdout;

        spare.shell(COUNT_PACKETS).ok()?;
        spare
            .shell(RESTORE)
            .refused()?
            .says(&["holds no disks", backup])?;
        spare.shell(&format!("{RESTORE} --drill {backup}")).ok()?;
        spare
            .shell(RESTORE)
            .refused()?
            .says(&["was started with --drill"])?;
        spare.shell("hearth down; hearth up").ok()?;
        spare.ask("status")?.says(&["this cluster is a restore drill"])?;
        ensure!(spare.done("-o json vm show web")?.json()?["state"] == "stopped");
        spare.done("vm start web --wait")?;
        spare
            .shell(r#"cd "$HOME"; hearth volume download data data.raw; cmp data.raw ../data.raw"#)
            .ok()?;
        spare.done("volume delete data --wait")?;
        spare.done(&format!("cluster backup verify {backup}"))?;
        for write in [
            "backup create web",
            "cluster backup create",
            "backup target gc nas",
            &format!("cluster backup delete {backup}"),
        ] {
            spare.hearth(write).refused()?.says(&["restore drill"])?;
        }
        ensure!(
            live.shell(STORAGE).ok()?.stdout == storage,
            "the drill has changed the original's storage"
        );
        let links = spare
            .shell("ip -brief link; cat /proc/sys/net/ipv4/conf/eth0/proxy_arp")
            .ok()?;
        ensure!(
            !links.stdout.contains("hv") && links.stdout.ends_with("\n0\n"),
            "{links}"
        );
        has_sent_nothing(spare)?;
        are_apart(live, spare)?;

        join(machines.get(3)?, spare, "--roles compute")?;
        wait::until_ok("the joined node is part of the drill", 60, || {
            let nodes = spare.done("-o json node list")?.json()?;
            ensure!(nodes[1]["network_mode"] == "user", "{nodes}");
            Ok(())
        })?;

        fs::rename(machines.path().join("nas"), machines.path().join("unmounted"))?;
        live.hearth("status")
            .refused()?
            .says(&["the repository of the backup target nas is missing"])
            .map(drop)
    })
}

#[test]
fn a_restored_cluster_never_contacts_its_original() -> Result<()> {
    scenario(2, |machines| {
        let live = machines.get(1)?;
        let spare = machines.get(2)?;
        let without = |line: &&str| {
            !["config set", "volume", "vm create"]
                .iter()
                .any(|word| line.contains(word))
        };
        let setup = Vec::from_iter(LIVE.lines().filter(without)).join("\n");
        with_light_image(live.shell(&setup))?.ok()?;
        spare.shell(COUNT_PACKETS).ok()?;
        spare.shell(RESTORE).ok()?;
        spare.ask("status")?;
        has_sent_nothing(spare)?;
        are_apart(live, spare)?;
        deletion_during_a_backup(live)?;

        // Files left on a machine by an earlier restore must not affect the cluster that it joins.
        spare.shell("cd $HEARTH_DATA_DIR; old=$(cat pki/incarnation); cd; hearth reset --yes; mkdir -p d/kindling; touch d/kindling/{restored,$old}").ok()?;
        machines.share_kvm_verdict()?;
        join(spare, live, "")?;
        live.done("node machines")?
            .says(&[&live.address, &spare.address])
            .map(drop)
    })
}

#[test]
fn a_restored_vm_does_not_rely_on_the_originals_replica() -> Result<()> {
    if test_env::requires_full("restoring a replicated VM") {
        return Ok(());
    }
    scenario(3, |machines| {
        let live = machines.get(1)?;
        let spare = machines.get(2)?;
        let is_needed = |line: &&str| !line.contains("config set") && !line.contains("volume");
        live.shell(&Vec::from_iter(LIVE.lines().filter(is_needed)).join("\n"))
            .ok()?;
        join(machines.get(3)?, live, "--roles compute")?;
        live.done("vm stop web --force --wait")?;
        live.done("vm replication set web --wait")?;
        live.done("cluster backup create --disks --wait")?;

        spare.shell(COUNT_PACKETS).ok()?;
        spare.shell(RESTORE).ok()?;
        let replication = spare.done("-o json vm replication show web")?.json()?;
        ensure!(replication["ready"] == false, "{replication}");
        has_sent_nothing(spare)?;

        spare.done("reset --yes")?;
        machines.share_kvm_verdict()?;
        let restored = spare.shell(&format!("{RESTORE} --single-node")).ok()?;
        restored.says(&["the replication of"]).map(drop)
    })
}

/// Deletes a volume during a cluster backup, then cancels a second backup. The agent is suspended so that the
/// backup waits at the first volume in the meantime.
fn deletion_during_a_backup(on: &Machine) -> Result<()> {
    on.shell("for name in first second; do hearth volume create $name --size 1MiB --wait; done")
        .ok()?;
    let agent = on.pid("agent-node01")?;
    let last_run = || anyhow::Ok(on.done("-o json cluster backup status")?.json()?["runs"][0].take());
    on.shell(&format!(
        "kill -STOP {agent}; hearth cluster backup create --disks"
    ))
    .ok()?;
    wait::until("the backup reaches the first volume", 60, || {
        Ok((last_run()?["step"] == "copying volume default/first").then_some(()))
    })?;
    on.shell(&format!("hearth volume delete second; kill -CONT {agent}"))
        .ok()?;
    let run = wait::until("the backup ends", 120, || {
        Ok(Some(last_run()?).filter(|run| run["state"] != "running"))
    })?;
    ensure!(run["state"] == "succeeded", "{run}");
    on.done(&format!("op wait {}", run["id"].as_str().unwrap_or_default()))?
        .says(&["cluster_backup", "is intact"])?;

    on.shell(&format!(
        "kill -STOP {agent}; hearth cluster backup create --disks"
    ))
    .ok()?;
    let cancel = format!(
        "hearth op cancel {} --wait; kill -CONT {agent}",
        last_run()?["id"]
    );
    on.shell(&cancel).ok()?.says(&["cancelled by"])?;
    ensure!(last_run()?["state"] == "failed");
    on.done("op list --cluster")?
        .says(&["cluster_backup", "cancelled by"])?;
    Ok(())
}
