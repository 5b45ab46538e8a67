//! `cluster rollback` names the records that the older build cannot read.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use anyhow::{Context, Result, ensure};
use hearth_tests::machines::{Machine, Machines};

/// Stand-ins for the two releases, with the subcommands that tell them apart.
const FIRST: (&str, &str) = ("1111111111111111", "exit 2");
const SECOND: (&str, &str) = ("2222222222222222", "[ \"$1\" = monitor ]");

/// A command, the format that it stores, a part of the resource's name, and whether the second release reads it.
const CASES: &[(&str, &str, &str, bool)] = &[
    (
        "dns zone create shop.test",
        "primary-zones",
        "default/shop.test",
        true,
    ),
    (
        "floating-ip create front",
        "external-addresses",
        "default/front",
        true,
    ),
    (
        "network create inner --subnet 10.60.0.0/24 --mtu 1300",
        "network-options",
        "networks/",
        true,
    ),
    ("db set orders --gc-life-time 2h", "database-gc", "format", true),
    (
        "vm update web --deletion-protection",
        "vm-settings",
        "default/web",
        true,
    ),
    (
        "node token create --name gpu --roles compute",
        "machine-roles",
        "gpu",
        true,
    ),
    (
        "node token create --name small --roles witness",
        "witness",
        "small",
        false,
    ),
    ("volume delete data --wait", "trash", "default/data", false),
    (
        "vm update web --start-order 1",
        "start-order",
        "default/web",
        false,
    ),
    ("project delete lab --force", "archived-zones", "www", false),
    (
        "iam client create wiki --forward-auth https://wiki.example",
        "client-tokens",
        "client-options",
        false,
    ),
    (
        "iam client update wiki --require-mfa",
        "oauth-restrictions",
        "wiki",
        true,
    ),
];

#[test]
fn a_rollback_names_what_the_older_build_cannot_read() -> Result<()> {
    Machines::scenario(1, &[], |machines| {
        machines.share_kvm_verdict()?;
        let node = machines.get(1)?;
        node.hearth(&format!("up --no-first-vm --address {}", node.address))
            .ok()?;
        for (release, script) in [FIRST, SECOND] {
            let path = node.data().join("kindling/releases").join(release);
            fs::write(&path, format!("#!/bin/sh\n{script}\n"))?;
            fs::set_permissions(&path, fs::Permissions::from_mode(0o700))?;
        }
        for words in [
            "project create lab",
            "vm create web --image tiny --memory 64MiB --wait",
            "vm stop web --force --wait",
            "volume create data --size 1MiB --wait",
            "db create orders",
            "ip-pool create public --range 192.0.2.101-192.0.2.108 --all-projects",
            "dns record add lab.hearth.internal www A 192.0.2.1",
        ] {
            node.done(words)?;
        }
        node.done(&format!("cluster rollback --dry-run --to {}", FIRST.0))?
            .says(&["can read"])?;

        for (words, ..) in CASES {
            node.done(words)?;
        }
        let before = node.pid("plasmavmc")?;
        let (first, second) = (refusal(node, FIRST.0)?, refusal(node, SECOND.0)?);
        for (_, format, name, second_reads) in CASES {
            let row = first
                .lines()
                .find(|row| row.starts_with(format))
                .with_context(|| format!("no {format} in {first}"))?;
            ensure!(row.contains(name), "{row}");
            ensure!(
                second.lines().any(|row| row.starts_with(format)) != *second_reads,
                "{format}: {second}"
            );
        }
        node.done("vm update web --deletion-protection false")?;
        node.done("vm delete web --wait")?;
        let trashed = refusal(node, SECOND.0)?;
        ensure!(
            trashed
                .lines()
                .any(|row| row.starts_with("start-order") && row.contains("default/web")),
            "{trashed}"
        );
        ensure!(node.pid("plasmavmc")? == before, "a process was restarted");
        node.hearth("cluster rollback --to 3333333333333333")
            .refused()?
            .says(&["cannot run release"])?;
        Ok(())
    })
}

fn refusal(node: &Machine, release: &str) -> Result<String> {
    let output = node
        .hearth(&format!("cluster rollback --to {release}"))
        .refused()?;
    output.says(&["cannot read these records", "fix: restore or purge"])?;
    Ok(output.stdout)
}
