//! The installed system: its files, the settings that its boot scripts read, and its kernel arguments.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Result;
use hearth_types::Name;
use kindling_client::manifest::SYSTEM;
use kindling_client::metal::Mac;
use kindling_client::metal::layout::Layout;
use kindling_client::release::Release;
use sha2::{Digest, Sha256};

use crate::boot;
use crate::program::{run, text};
use crate::storage::{self, Storage};

/// Mount point of the new root file system.
const ROOT: &str = "/run/hearth/root";
/// Directory of the system slots in the new root file system.
pub(crate) const SLOTS: &str = "/run/hearth/root/system";

/// A system to install on formatted disks.
pub(crate) struct System<'a> {
    pub(crate) node: &'a Name,
    /// MAC address of the interface that gets the node's IP address.
    pub(crate) machine: &'a Mac,
    /// The caller must have validated the layout, because its values are written into shell variables.
    pub(crate) layout: &'a Layout,
    pub(crate) storage: &'a Storage,
    /// The directory with the verified kernel, initrd and system archive.
    pub(crate) files: &'a Path,
    /// The image's ID, from [`image_id`].
    pub(crate) image: String,
}

/// Returns the ID of the image in `files`, which is derived from the hash of its system archive. The ID also
/// names the image's slot.
pub(crate) fn image_id(files: &Path) -> Result<String> {
    let mut digest = Sha256::new();
    std::io::copy(&mut fs::File::open(files.join(SYSTEM))?, &mut digest)?;
    Ok(Release::of(digest.finalize().into()).to_string())
}

impl System<'_> {
    /// Mounts the file systems and unpacks the image into the first slot.
    pub(crate) fn unpack(&self) -> Result<String> {
        fs::create_dir_all(ROOT)?;
        run("mount", &["-t", "ext4", &self.storage.root.device(), ROOT], "")?;
        if let Some(slots) = &self.storage.root.slots {
            fs::create_dir_all(SLOTS)?;
            run("mount", &["-t", "ext4", &text(&slots.device), SLOTS], "")?;
        }
        let root = format!("HEARTH_OS_ROOT={ROOT}");
        let archive = text(&self.files.join(SYSTEM));
        run("env", &[&root, "hearth-os", "unpack", &self.image, &archive], "")
    }

    /// Writes the node's settings and returns their directory. `lease` holds the shell variables of the DHCP
    /// lease, and `cluster` those that say how to join or create the cluster.
    pub(crate) fn configure(&self, lease: &str, cluster: &str) -> Result<PathBuf> {
        // This directory holds the node's own layer of `/etc`.
        let root = Path::new(ROOT).join("var/lib/hearth-os");
        let folder = root.join("etc/hearth");
        fs::create_dir_all(&folder)?;
        fs::write(root.join("etc/hostname"), format!("{}\n", self.node))?;
        let data = self.storage.data.as_ref();
        let machine = variables([
            ("NODE", Some(self.node.to_string())),
            ("MAC", Some(self.machine.with_colons())),
            ("DATA_UUID", data.map(|data| data.uuid.clone())),
            ("DATA_RAID", data.and_then(|data| data.array()).map(str::to_owned)),
        ]);
        fs::write(folder.join("machine"), machine + cluster)?;
        fs::write(folder.join("network"), lease.to_owned() + &network(self.layout))?;
        Ok(folder)
    }

    /// Installs the boot loaders. The kernel arguments are `base_args`, adjusted for the storage and the
    /// layout.
    pub(crate) fn make_bootable(&self, given: &str, is_uefi: bool) -> Result<String> {
        let root = &self.storage.root;
        let mut arguments = vec![format!("hearth.root=UUID={}", root.uuid)];
        arguments.extend(root.array().map(|uuid| format!("hearth.raid={uuid}")));
        arguments.extend(
            root.slots
                .as_ref()
                .map(|slots| format!("hearth.system=UUID={}", slots.uuid)),
        );
        arguments.extend(kernel_arguments(given, self.layout));
        let mut log = vec![];
        for disk in &root.disks {
            log.push(boot::install(
                disk,
                self.files,
                &self.image,
                &arguments.join(" "),
            )?);
        }
        log.extend(is_uefi.then(|| boot::add_entries(&root.disks)));
        Ok(log.join("\n"))
    }
}

/// Unmounts what an installation has mounted, whether it finished or failed, and stops its arrays.
pub(crate) fn release() -> Result<()> {
    let mounts = fs::read_to_string("/proc/mounts")?;
    for path in [boot::MOUNT, SLOTS, ROOT] {
        if mounts.split(' ').any(|word| word == path) {
            run("umount", &[path], "")?;
        }
    }
    storage::stop_arrays()?;
    run("sync", &[], "").map(drop)
}

/// Formats shell variable assignments, omitting variables without a value.
fn variables<const N: usize>(all: [(&str, Option<String>); N]) -> String {
    let set = all
        .into_iter()
        .filter_map(|(name, value)| Some(format!("{name}='{}'\n", value?)));
    set.collect()
}

/// Returns the shell variables with which the layout overrides the DHCP lease.
fn network(layout: &Layout) -> String {
    let list = |items: &[String]| (!items.is_empty()).then(|| items.join(" "));
    let dns: Vec<String> = layout.dns.iter().map(ToString::to_string).collect();
    let gateway = layout.gateway.map(|gateway| gateway.to_string());
    let mode = layout.bond_mode.unwrap_or_default();
    variables([
        ("ADDRESS", layout.address.clone()),
        // The lease's gateway is not on the VLAN, so clear it unless the layout sets one.
        ("GATEWAY", gateway.or(layout.vlan.map(|_| String::new()))),
        ("DNS", list(&dns)),
        ("BOND", list(&layout.bond)),
        ("BOND_MODE", (!layout.bond.is_empty()).then(|| mode.to_string())),
        ("VLAN", layout.vlan.map(|id| id.to_string())),
    ])
}

/// Returns `base_args` with its console and NTP servers replaced by those of the layout, where it sets them.
fn kernel_arguments(given: &str, layout: &Layout) -> Vec<String> {
    let is_replaced = |word: &str| {
        (layout.console.is_some() && word.starts_with("console="))
            || (!layout.ntp.is_empty() && word.starts_with("hearth.ntp="))
    };
    let kept = given.split_whitespace().filter(|word| !is_replaced(word));
    let mut words: Vec<String> = kept.map(str::to_owned).collect();
    if let Some(console) = &layout.console {
        // The last `console=` argument becomes `/dev/console`.
        words.push("console=tty0".to_owned());
        words.extend((console != "tty0").then(|| format!("console={console}")));
    }
    words.extend(layout.ntp.iter().map(|server| format!("hearth.ntp={server}")));
    words
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn a_layout_overrides_only_what_it_sets() {
        let given = "console=tty0 console=ttyS0,115200 quiet hearth.ntp=old";
        assert_eq!(kernel_arguments(given, &Layout::default()).join(" "), given);
        assert_eq!(network(&Layout::default()), "");
        let layout = json!({
            "console": "ttyS1,115200", "ntp": ["a", "b"], "vlan": 7, "address": "10.0.0.7/24", "bond": ["02:00:00:00:00:01"],
        });
        let layout = from_value(layout).unwrap();
        assert_eq!(
            kernel_arguments(given, &layout).join(" "),
            "quiet console=tty0 console=ttyS1,115200 hearth.ntp=a hearth.ntp=b"
        );
        assert_eq!(
            network(&layout),
            "ADDRESS='10.0.0.7/24'\nGATEWAY=''\nBOND='02:00:00:00:00:01'\nBOND_MODE='802.3ad'\nVLAN='7'\n"
        );
    }
}
