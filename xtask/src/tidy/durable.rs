//! Checks that product code syncs and renames files only through `hearth_disk::durable`, and writes without
//! syncing only in the files listed here.

use std::path::Path;

use super::finding::Finding;
use super::sources::{is_test_file, without_tests};

const DURABLE_MODULE: &str = "crates/base/hearth-disk/src/durable.rs";
/// The init runs inside a guest, where it syncs block devices and writes files anew at every boot.
const GUEST_CRATE: &str = "crates/plasmavmc/plasmavmc-init/";
/// Calls that sync or rename, which only the durable module may make.
const RAW_CALLS: [&str; 7] = [
    "sync_all",
    "sync_data",
    "fs::rename",
    "renameat",
    "fsync(",
    "fdatasync(",
    "syncfs(",
];
/// Files that may call `fs::write`. An entry matches every path that contains it.
const UNSYNCED_WRITERS: &[&str] = &[
    // These write to the kernel's pseudo-files.
    "plasmavmc-agent/src/net/sysctl.rs",
    "plasmavmc-guard/src/memory.rs",
    "plasmavmc-hypervisor/src/kvm/passthrough/mod.rs",
    "plasmavmc-hypervisor/src/kvm/sandbox/cgroup.rs",
    // These write files that may be lost in a reboot.
    "flashdns-nameserver/src/store/state_task.rs",
    "hearth/src/cluster/supervisor.rs",
    "hearthd/src/source.rs",
    "hearthd/src/supervise/mod.rs",
    "hearthd/src/supervise/pidfile.rs",
    "plasmavmc-guard/src/shared.rs",
    // These write scratch files, or output that a command can regenerate.
    "hearth/src/cluster/tiny_image.rs",
    "hearth/src/commands/dns/import/mod.rs",
    "hearth/src/commands/image/",
    "hearth/src/commands/metal/os_image.rs",
    "plasmavmc-agent/src/net/seed.rs",
    "plasmavmc-backups/src/probe.rs",
    "plasmavmc-hypervisor/src/firecracker/disk.rs",
    "plasmavmc-hypervisor/src/firecracker/probe.rs",
    "plasmavmc-hypervisor/src/microvm/kernel_cache.rs",
    "plasmavmc-image/src/kernel.rs",
    // The installer unmounts the file systems that it has written to.
    "kindling-installer/src/",
];

/// Files that may call `File::create` without syncing, because they create only locks, logs, caches or mount
/// points.
const UNSYNCED_CREATORS: &[&str] = &[
    "flashdns-nameserver/src/store/parse_cache.rs",
    "plasmavmc-hypervisor/src/firecracker/jail.rs",
    "plasmavmc-hypervisor/src/firecracker/launch.rs",
    "plasmavmc-hypervisor/src/kvm/probe.rs",
    "plasmavmc-hypervisor/src/kvm/sandbox/",
];

pub(super) fn check(path: &str, source: &str) -> Vec<Finding> {
    let is_product = (path.starts_with("crates/") || path.starts_with("bin/"))
        && path.contains("/src/")
        && !is_test_file(Path::new(path))
        && !test_env::is_support_file(path);
    if !is_product || path == DURABLE_MODULE || path.starts_with(GUEST_CRATE) {
        return vec![];
    }
    let may_write = UNSYNCED_WRITERS.iter().any(|writer| path.contains(writer));
    let is_listed_creator = UNSYNCED_CREATORS.iter().any(|creator| path.contains(creator));
    // A file that calls these functions is assumed to sync whatever it creates.
    let syncs_through_module = source.contains("durable::commit(") || source.contains("durable::sync_");
    let may_create = may_write || is_listed_creator || syncs_through_module;
    let mut findings = vec![];
    for (number, line) in without_tests(source) {
        let code = line.split("//").next().unwrap_or_default();
        if code.contains("fs::write(") && !may_write {
            findings.push(format!("{path}:{number}: a power cut may undo `fs::write`; call `durable::write`, or list the file in xtask/src/tidy/durable.rs"));
        }
        if code.contains("File::create") && !may_create {
            findings.push(format!("{path}:{number}: nothing syncs what `File::create` makes; call `durable::commit`, or list the file in xtask/src/tidy/durable.rs"));
        }
        if let Some(call) = RAW_CALLS.iter().find(|call| code.contains(**call)) {
            let call = call.trim_end_matches('(');
            findings.push(format!(
                "{path}:{number}: `{call}` bypasses hearth_disk::durable; call that module instead"
            ));
        }
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_module_and_tests_may_sync_or_rename() {
        let product = "crates/a/b/src/lib.rs";
        for line in [
            "file.sync_all()?;",
            "tokio::fs::rename(a, b).await?;",
            "fs::write(a, b)?;",
            "File::create(a)?;",
        ] {
            assert_eq!(check(product, line).len(), 1, "{line}");
            assert!(check(DURABLE_MODULE, line).is_empty());
            assert!(check("crates/a/b/tests/main.rs", line).is_empty());
        }
        // These are allowed: a listed writer, a created file that is committed, and a call named in a
        // comment.
        assert!(check("bin/hearthd/src/source.rs", "fs::write(a, b)?;").is_empty());
        assert!(check(product, "durable::commit(&File::create(a)?, a, b)?;").is_empty());
        assert!(check(product, "durable::rename(a, b)?; // Not fs::rename.").is_empty());
    }
}
