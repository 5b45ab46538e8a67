//! The installed system: its files, the settings that its boot scripts read, and its kernel arguments.
//!
//! The OS image is unpacked into a directory called a *slot*. A later update stages its image in another
//! slot.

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
use crate::program::{path_arg, run};
use crate::storage::{self, Storage};

/// Mount point of the new root file system.
const ROOT_MOUNT_POINT: &str = "/run/hearth/root";
/// Directory of the system slots in the new root file system.
pub(crate) const SLOTS_DIR: &str = "/run/hearth/root/system";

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
    Ok(Release::from_sha256(digest.finalize().into()).to_string())
}

impl System<'_> {
    /// Mounts the file systems and unpacks the image into the first slot.
    pub(crate) fn unpack(&self) -> Result<String> {
        fs::create_dir_all(ROOT_MOUNT_POINT)?;
        run(
            "mount",
            &["-t", "ext4", &self.storage.root.device(), ROOT_MOUNT_POINT],
            "",
        )?;
        if let Some(slots) = &self.storage.root.slots {
            fs::create_dir_all(SLOTS_DIR)?;
            run("mount", &["-t", "ext4", &path_arg(&slots.device), SLOTS_DIR], "")?;
        }
        // `env` runs `hearth-os` with the variable that points it at the new root file system.
        let root_variable = format!("HEARTH_OS_ROOT={ROOT_MOUNT_POINT}");
        let archive = path_arg(&self.files.join(SYSTEM));
        run(
            "env",
            &[&root_variable, "hearth-os", "unpack", &self.image, &archive],
            "",
        )
    }

    /// Writes the node's settings as files of shell variables, and returns their directory.
    ///
    /// Both arguments are lines of shell assignments. `dhcp_variables` describes the DHCP lease, and
    /// `cluster_variables` says how to join or create the cluster.
    pub(crate) fn configure(&self, dhcp_variables: &str, cluster_variables: &str) -> Result<PathBuf> {
        // At boot, the `etc` in this directory is laid over the image's `/etc`, so it survives updates.
        let state_dir = Path::new(ROOT_MOUNT_POINT).join("var/lib/hearth-os");
        let config_dir = state_dir.join("etc/hearth");
        fs::create_dir_all(&config_dir)?;
        fs::write(state_dir.join("etc/hostname"), format!("{}\n", self.node))?;

        let data_volume = self.storage.data.as_ref();
        let data_array_uuid = data_volume.and_then(|volume| volume.array_uuid());
        let machine_variables = shell_variables([
            ("NODE", Some(self.node.to_string())),
            ("MAC", Some(self.machine.with_colons())),
            ("DATA_UUID", data_volume.map(|volume| volume.uuid.clone())),
            ("DATA_RAID", data_array_uuid.map(str::to_owned)),
        ]);
        fs::write(config_dir.join("machine"), machine_variables + cluster_variables)?;

        // The layout's assignments come last, so they override those of the lease.
        let network_variables = dhcp_variables.to_owned() + &network_overrides(self.layout);
        fs::write(config_dir.join("network"), network_variables)?;
        Ok(config_dir)
    }

    /// Installs the boot loaders. The kernel arguments are `base_args`, adjusted for the storage and the
    /// layout.
    pub(crate) fn make_bootable(&self, base_args: &str, is_uefi: bool) -> Result<String> {
        let root = &self.storage.root;
        let mut arguments = vec![format!("hearth.root=UUID={}", root.uuid)];
        if let Some(uuid) = root.array_uuid() {
            arguments.push(format!("hearth.raid={uuid}"));
        }
        if let Some(slots) = &root.slots {
            arguments.push(format!("hearth.system=UUID={}", slots.uuid));
        }
        arguments.extend(kernel_arguments(base_args, self.layout));
        let mut log = vec![];
        for disk in &root.disks {
            log.push(boot::install(
                disk,
                self.files,
                &self.image,
                &arguments.join(" "),
            )?);
        }
        if is_uefi {
            log.push(boot::add_entries(&root.disks));
        }
        Ok(log.join("\n"))
    }
}

/// Unmounts what an installation has mounted, whether it finished or failed, and stops its arrays.
pub(crate) fn unmount_all() -> Result<()> {
    let mounts = fs::read_to_string("/proc/mounts")?;
    for path in [boot::MOUNT_POINT, SLOTS_DIR, ROOT_MOUNT_POINT] {
        if mounts.split(' ').any(|word| word == path) {
            run("umount", &[path], "")?;
        }
    }
    storage::stop_arrays()?;
    run("sync", &[], "").map(drop)
}

/// Formats shell variable assignments, omitting variables without a value.
fn shell_variables<const N: usize>(entries: [(&str, Option<String>); N]) -> String {
    let mut assignments = String::new();
    for (name, value) in entries {
        if let Some(value) = value {
            assignments += &format!("{name}='{value}'\n");
        }
    }
    assignments
}

/// Returns the shell variables with which the layout overrides the DHCP lease.
fn network_overrides(layout: &Layout) -> String {
    let join_if_any = |items: &[String]| (!items.is_empty()).then(|| items.join(" "));
    let dns: Vec<String> = layout.dns.iter().map(ToString::to_string).collect();
    let gateway = match layout.gateway {
        Some(gateway) => Some(gateway.to_string()),
        // The lease's gateway is not on the VLAN, so clear it.
        None if layout.vlan.is_some() => Some(String::new()),
        None => None,
    };
    let is_bonded = !layout.bond.is_empty();
    let bond_mode = layout.bond_mode.unwrap_or_default();
    shell_variables([
        ("ADDRESS", layout.address.clone()),
        ("GATEWAY", gateway),
        ("DNS", join_if_any(&dns)),
        ("BOND", join_if_any(&layout.bond)),
        ("BOND_MODE", is_bonded.then(|| bond_mode.to_string())),
        ("VLAN", layout.vlan.map(|id| id.to_string())),
    ])
}

/// Returns `base_args` with its console and NTP servers replaced by those of the layout, where it sets them.
fn kernel_arguments(base_args: &str, layout: &Layout) -> Vec<String> {
    let is_replaced = |word: &str| {
        (layout.console.is_some() && word.starts_with("console="))
            || (!layout.ntp.is_empty() && word.starts_with("hearth.ntp="))
    };
    let retained = base_args.split_whitespace().filter(|word| !is_replaced(word));
    let mut words: Vec<String> = retained.map(str::to_owned).collect();
    if let Some(console) = &layout.console {
        // The kernel logs to every console. The last one becomes `/dev/console`, so the screen comes first.
        words.push("console=tty0".to_owned());
        if console != "tty0" {
            words.push(format!("console={console}"));
        }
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
        let base_args = "console=tty0 console=ttyS0,115200 quiet hearth.ntp=old";
        assert_eq!(
            kernel_arguments(base_args, &Layout::default()).join(" "),
            base_args
        );
        assert_eq!(network_overrides(&Layout::default()), "");
        let layout = json!({
            "console": "ttyS1,115200", "ntp": ["a", "b"], "vlan": 7, "address": "10.0.0.7/24", "bond": ["02:00:00:00:00:01"],
        });
        let layout = from_value(layout).unwrap();
        assert_eq!(
            kernel_arguments(base_args, &layout).join(" "),
            "quiet console=tty0 console=ttyS1,115200 hearth.ntp=a hearth.ntp=b"
        );
        assert_eq!(
            network_overrides(&layout),
            "ADDRESS='10.0.0.7/24'\nGATEWAY=''\nBOND='02:00:00:00:00:01'\nBOND_MODE='802.3ad'\nVLAN='7'\n"
        );
    }
}
