//! Creates thousands of VMs for the console to list. The API would take many minutes to create them, so this
//! copies the stored records of one real, stopped VM. The API serves the copies like any VM, but they are not
//! assigned to a node.

use std::fmt::Write as _;
use std::net::Ipv4Addr;

use anyhow::{Context, Result, ensure};
use hearth_tests::{Cmd, Platform, store};
use serde_json::{Value, json};

/// The number of the real VM, which console/tests/scale.mjs deletes.
const ORIGINAL_VM_NUMBER: u32 = 17;
/// Each VM has three keys, and a transaction holds at most 128 operations.
const VMS_PER_TRANSACTION: usize = 40;
const FIRST_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 77, 100, 0);

fn name_of(number: u32) -> String {
    format!("vm-{number:04}")
}

fn shard_of(number: u32) -> String {
    format!("s{}", number % 10)
}

/// Builds an `etcdctl` command with the operator's certificate, which may write PlasmaVMC's keys.
fn etcdctl(platform: &Platform) -> Cmd {
    store::etcdctl_for(&["https://127.0.0.1:2379"])
        .dir(&platform.data().join("pki"))
        .words("--cacert ca.crt --cert root.crt --key root.key --command-timeout 60s")
}

/// Fills the default project with `count` VMs named `vm-0001` and up, each labelled `shard=sDIGIT`.
pub(super) fn fill_project(platform: &Platform, count: u32) -> Result<()> {
    // Postpone the periodic sweep, which would assign the copies to the node.
    platform
        .hearth("config set --restart plasmavmc.sweep_s 86400")
        .ok()?;
    platform.wait_until_healthy(120)?;

    // Create the real VM, and read its records.
    let name = name_of(ORIGINAL_VM_NUMBER);
    let shard = shard_of(ORIGINAL_VM_NUMBER);
    let create = format!("vm create {name} --image tiny --label shard={shard} --wait");
    platform.hearth(&create).ok()?;
    platform.hearth("vm stop --force --wait").arg(&name).ok()?;
    let id = platform.vm(&name)?["id"].as_str().context("no id")?.to_owned();
    // It is the only VM, so each prefix has one key. `etcdctl` prints the key and its value on separate
    // lines.
    let mut records = vec![];
    for kind in ["vms", "vmnames", "observed"] {
        let prefix = format!("/plasmavmc/v1/{kind}/");
        let listing = etcdctl(platform).words("get --prefix").arg(prefix).ok()?.stdout;
        let (key, value) = listing.trim().split_once('\n').context(kind)?;
        records.push((key.to_owned(), value.to_owned()));
    }

    // Write each copy with its own id, name, label and address.
    let numbers: Vec<u32> = (1..=count)
        .filter(|number| *number != ORIGINAL_VM_NUMBER)
        .collect();
    for batch in numbers.chunks(VMS_PER_TRANSACTION) {
        let mut puts = String::new();
        for number in batch {
            let new_id = format!("00000000-0000-7000-8000-{number:012}");
            let rename = |text: &str| text.replace(&id, &new_id).replace(&name, &name_of(*number));
            for (key, value) in &records {
                let mut record: Value = serde_json::from_str(&rename(value))?;
                if key.contains("/vms/") {
                    record["labels"]["shard"] = json!(shard_of(*number));
                    let address = Ipv4Addr::from(FIRST_ADDRESS.to_bits() + number);
                    record["placed"]["address"] = json!(address);
                }
                // Encoding the record's text as a JSON string quotes and escapes it for `etcdctl`.
                let quoted_record = json!(record.to_string());
                writeln!(puts, "put {} {quoted_record}", rename(key))?;
            }
        }
        // `etcdctl txn` reads conditions, success operations and failure operations, each ended by an empty
        // line.
        let output = etcdctl(platform).arg("txn").stdin(format!("\n{puts}\n\n")).ok()?;
        ensure!(output.stdout.starts_with("SUCCESS"), "{output}");
    }
    Ok(())
}
