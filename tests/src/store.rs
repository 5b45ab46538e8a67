//! Access to Chainfire through Debian's `etcdctl`, in plaintext over loopback.

use anyhow::Result;

use crate::{Cmd, Requirement};

/// Client addresses of the three members that `hearth up` starts.
pub const MEMBERS: [&str; 3] = ["127.0.0.1:2379", "127.0.0.1:2381", "127.0.0.1:2383"];

/// The prerequisite of tests that use this module.
pub const NEEDS_ETCDCTL: Requirement = Requirement::Program("etcdctl", "etcd-client");

/// Returns an `etcdctl` command for all three members.
#[must_use]
pub fn etcdctl() -> Cmd {
    etcdctl_for(&MEMBERS)
}

/// Returns an `etcdctl` command for the given members.
#[must_use]
pub fn etcdctl_for(endpoints: &[&str]) -> Cmd {
    Cmd::new("etcdctl")
        .env("ETCDCTL_API", "3")
        .arg(format!("--endpoints={}", endpoints.join(",")))
}

/// Returns the keys that start with `prefix`, in order.
pub fn keys(prefix: &str) -> Result<Vec<String>> {
    let output = etcdctl().words("get --prefix --keys-only").arg(prefix).ok()?;
    let lines = output.stdout.lines().filter(|line| !line.is_empty());
    Ok(lines.map(str::to_owned).collect())
}

/// Returns every PlasmaVMC key that refers to a VM, or to a VM's address or name.
pub fn vm_keys() -> Result<Vec<String>> {
    let tables = ["vms", "assign", "addresses", "vmnames", "names", "observed"];
    let prefixes = tables.map(|table| format!("/plasmavmc/v1/{table}/"));
    let mut matching = keys("/plasmavmc/v1/")?;
    matching.retain(|key| prefixes.iter().any(|prefix| key.starts_with(prefix)));
    Ok(matching)
}
