//! NoCloud seeds, which give a guest its host name, SSH keys and user data. Every guest gets its seed as a
//! drive labelled `cidata`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use hearth_disk::durable;
use plasmavmc_hypervisor::MachineId;
use tokio::process::Command;

use super::error::SeedError;
use super::guest::{Guest, Syntax};
use super::port::NicSummary;

const GENISOIMAGE_TIMEOUT: Duration = Duration::from_secs(20);
/// The metric of the DHCP routes of NIC `n` is this number plus `n`, for every NIC but the first.
const SECONDARY_ROUTE_METRIC: u32 = 2000;
/// The user data of a guest that has none. cloud-init treats an empty file as an error.
pub(crate) const EMPTY_USER_DATA: &str = "#cloud-config\n";

/// Returns the directory of the guests' seed drives.
pub(crate) fn directory(data_dir: &Path) -> PathBuf {
    data_dir.join("seeds")
}

fn path(dir: &Path, id: &MachineId) -> PathBuf {
    dir.join(format!("{id}.iso"))
}

/// Quotes `text` as a JSON string, which is also a valid YAML string.
fn quote(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

/// Renders the `meta-data` file as YAML. The `instance-id` must be the same on every node, because cloud-init
/// treats a new id as a new machine and provisions it again.
pub(crate) fn meta_data(guest: &Guest) -> String {
    let mut text = format!(
        "instance-id: {}\nlocal-hostname: {}\n",
        quote(&guest.instance_id()),
        quote(&guest.hostname)
    );
    text.push_str(&key_list("public-keys", guest));
    text
}

/// Renders the guest's SSH keys as a YAML list under `name`, or nothing if it has none.
fn key_list(name: &str, guest: &Guest) -> String {
    if guest.ssh_keys.is_empty() {
        return String::new();
    }
    let items = guest
        .ssh_keys
        .iter()
        .map(|key| format!("  - {}\n", quote(key.trim())));
    format!("{name}:\n{}", items.collect::<String>())
}

/// Renders the `meta-data` file as JSON, on one line and with a space after each colon, as FreeBSD 14's YAML
/// parser requires. Keys end with a newline because CirrOS concatenates them.
fn meta_data_json(guest: &Guest) -> String {
    let keys = guest
        .ssh_keys
        .iter()
        .map(|key| quote(&format!("{}\n", key.trim())));
    format!(
        "{{\"instance-id\": {}, \"local-hostname\": {}, \"public-keys\": [{}]}}\n",
        quote(&guest.instance_id()),
        quote(&guest.hostname),
        keys.collect::<Vec<_>>().join(", ")
    )
}

/// Returns the user-supplied user data, if any.
pub(crate) fn user_data(guest: &Guest) -> Option<Vec<u8>> {
    (!guest.user_data.is_empty()).then(|| plasmavmc_core::user_data_for_guest(&guest.user_data))
}

/// Renders the `user-data` file of a drive. FreeBSD 14 reads SSH keys only from this file, so they are
/// repeated here if the user supplied no user data.
fn drive_user_data(guest: &Guest) -> Vec<u8> {
    user_data(guest)
        .unwrap_or_else(|| format!("{EMPTY_USER_DATA}{}", key_list("ssh_authorized_keys", guest)).into())
}

/// Renders the `network-config` file. `guest.nics` is empty if the VM has a single NIC without IPv6 or static
/// addresses. The result then matches cloud-init's default: DHCP on that NIC.
pub(crate) fn network_config(guest: &Guest) -> String {
    if !guest.nics.is_empty() {
        let nics: Vec<String> = guest.nics.iter().map(nic_config).collect();
        return format!("version: 2\nethernets:\n{}", nics.concat());
    }
    let mac = guest.mac_text();
    format!("version: 2\nethernets:\n  net0:\n    match: {{macaddress: \"{mac}\"}}\n    dhcp4: true\n")
}

fn nic_config(nic: &NicSummary) -> String {
    let NicSummary { index, mac, .. } = nic;
    let mut text = format!("  net{index}:\n    match: {{macaddress: \"{mac}\"}}\n    dhcp4: true\n");
    if nic.has_ipv6 {
        text += "    dhcp6: true\n";
    }
    if !nic.static_addresses.is_empty() {
        // The LAN's DHCP server and router still supply the routes.
        let addresses = nic
            .static_addresses
            .iter()
            .map(|address| quote(&ipnet::IpNet::from(*address).to_string()));
        text += &format!("    addresses: [{}]\n", Vec::from_iter(addresses).join(", "));
    }
    if *index > 0 {
        // A LAN's DHCP server may offer a second default route, which the high metric ranks below the first.
        // The NIC is optional because it may be gone at a later boot.
        text += &format!(
            "    dhcp4-overrides: {{route-metric: {}}}\n    optional: true\n",
            SECONDARY_ROUTE_METRIC + index
        );
    }
    text
}

/// Builds the seed drive, labelled `cidata`, and renames it into place, so that a partial drive is never
/// visible.
pub(crate) async fn create(dir: &Path, guest: &Guest, syntax: Syntax) -> Result<PathBuf, SeedError> {
    fs::create_dir_all(dir)?;
    let target = path(dir, &guest.id);
    let staging_dir = target.with_extension("files");
    let partial_path = target.with_extension("part");
    fs::create_dir_all(&staging_dir)?;
    let build = async {
        let meta_data = match syntax {
            Syntax::Yaml => meta_data(guest),
            Syntax::Json => meta_data_json(guest),
        };
        fs::write(staging_dir.join("meta-data"), meta_data)?;
        fs::write(staging_dir.join("user-data"), drive_user_data(guest))?;
        // Without this file, cloud-init configures only the first NIC, and only with DHCP for IPv4.
        if !guest.nics.is_empty() {
            fs::write(staging_dir.join("network-config"), network_config(guest))?;
        }
        let run = Command::new("genisoimage")
            .args(["-quiet", "-volid", "cidata", "-joliet", "-rock", "-output"])
            .arg(&partial_path)
            .arg(&staging_dir)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .output();
        let output = tokio::time::timeout(GENISOIMAGE_TIMEOUT, run)
            .await
            .map_err(|_| SeedError::TimedOut(GENISOIMAGE_TIMEOUT))?
            .map_err(|e| {
                SeedError::Tool(format!("cannot start it ({e}); install the package genisoimage"))
            })?;
        if !output.status.success() {
            return Err(SeedError::Tool(
                String::from_utf8_lossy(&output.stderr).trim().to_owned(),
            ));
        }
        // The rename need not be durable, because every start rebuilds the drive.
        durable::rename_volatile(&partial_path, &target)?;
        Ok(target.clone())
    };
    let result = build.await;
    // The temporary files contain SSH keys and user data, so they are removed even after a failure.
    let _ = fs::remove_dir_all(&staging_dir);
    let _ = fs::remove_file(&partial_path);
    result
}

/// Removes the seed drive if it exists.
pub(crate) fn remove(dir: &Path, id: &MachineId) -> std::io::Result<()> {
    match fs::remove_file(path(dir, id)) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::guest::tests::guest;

    #[test]
    fn json_meta_data_is_one_line_with_terminated_keys() {
        let mut guest = guest("vm-1");
        guest.ssh_keys = vec![
            "ssh-ed25519 AAAA a".to_owned(),
            r#"from="::1" ssh-rsa BBBB"#.to_owned(),
        ];
        let text = meta_data_json(&guest);
        assert_eq!(text.lines().count(), 1);
        assert_eq!(
            serde_json::from_str::<serde_json::Value>(&text).unwrap(),
            serde_json::json!({
                "instance-id": "vm-1",
                "local-hostname": "web",
                "public-keys": ["ssh-ed25519 AAAA a\n", "from=\"::1\" ssh-rsa BBBB\n"],
            })
        );
    }

    #[test]
    fn a_drive_repeats_the_keys_only_where_there_is_no_user_data() {
        let mut guest = guest("vm-1");
        assert_eq!(drive_user_data(&guest), b"#cloud-config\n");
        guest.ssh_keys = vec!["ssh-ed25519 AAAA a".to_owned()];
        assert_eq!(
            drive_user_data(&guest),
            b"#cloud-config\nssh_authorized_keys:\n  - \"ssh-ed25519 AAAA a\"\n"
        );
        guest.user_data = "#!/bin/sh\n".to_owned();
        assert_eq!(drive_user_data(&guest), b"#!/bin/sh\n");
    }

    #[test]
    fn static_addresses_reach_cloud_init() {
        use plasmavmc_client::agent::{Nic, VmSpec};
        let nic = Nic {
            mac: "0a:48:00:00:00:01".to_owned(),
            address: "192.0.2.20".to_owned(),
            static_ipv4: true,
            static_ipv6: "2001:db8::20".to_owned(),
            ..Default::default()
        };
        let spec = VmSpec {
            hostname: "nas".to_owned(),
            nic: Some(nic),
            ..Default::default()
        };
        let config = network_config(&Guest::from_spec(&guest("vm").id, &spec).unwrap());
        assert!(
            config.ends_with("    addresses: [\"192.0.2.20/32\", \"2001:db8::20/128\"]\n"),
            "{config}"
        );
    }

    #[test]
    fn a_hostile_key_stays_one_string() {
        let mut guest = guest("vm-1");
        guest.ssh_keys = vec![
            "ssh-ed25519 AAAA a@b".to_owned(),
            "x\nlocal-hostname: evil".to_owned(),
        ];
        // After a migration the local machine id differs, but the instance id must stay the same.
        guest.id = MachineId::try_from("vm-1-7".to_owned()).unwrap();
        let text = meta_data(&guest);
        assert!(text.starts_with("instance-id: \"vm-1\"\n"), "{text}");
        assert!(text.contains("  - \"ssh-ed25519 AAAA a@b\"\n"), "{text}");
        assert_eq!(
            text.lines().filter(|l| l.starts_with("local-hostname")).count(),
            1,
            "{text}"
        );
    }
}
