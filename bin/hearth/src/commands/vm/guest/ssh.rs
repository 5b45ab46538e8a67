//! `hearth vm ssh`: runs `ssh` with a VM's address and its distribution's default user.

use std::ffi::OsString;
use std::net::{IpAddr, TcpStream};
use std::process::Command;
use std::time::Duration;

use anyhow::Result;
use hearth_service::os::CommandExt;
use hearth_types::{ErrorKind, Name};
use plasmavmc_client::PlasmaClient;
use plasmavmc_client::types::VmState;

use super::info;
use crate::commands::vm::name::parse_vm_name;
use crate::failure::fail;

/// With user-mode networking, a VM's address is a loopback address of its node, where the node's agent
/// forwards port 22 to the guest. If the agent cannot listen on port 22, it listens on this port instead.
const FALLBACK_SSH_PORT: u16 = 10_022;

/// Returns the user for which cloud-init installs SSH keys in the distribution's cloud images.
fn default_user(os_id: &str) -> &str {
    match os_id {
        "debian" | "ubuntu" | "fedora" | "almalinux" | "rocky" | "alpine" | "arch" | "freebsd" => os_id,
        "centos" | "rhel" => "cloud-user",
        "mswindows" => "Administrator",
        _ => "root",
    }
}

/// Returns whether `ssh` would connect to port 22, given the user's configuration and `args`.
fn uses_default_port(address: IpAddr, args: &[OsString]) -> bool {
    // `-G` prints the effective configuration without connecting.
    let output = Command::new("ssh")
        .args(["-G", &address.to_string()])
        .args(args)
        .output();
    let Ok(output) = output else { return false };
    let configuration = String::from_utf8_lossy(&output.stdout);
    configuration.lines().any(|line| line == "port 22")
}

/// Returns whether `ssh` must connect to [`FALLBACK_SSH_PORT`]. If that port is open, then port 22 of the
/// loopback address is either closed or the host's own SSH server.
fn needs_fallback_port(address: IpAddr, args: &[OsString]) -> bool {
    address.is_loopback()
        && uses_default_port(address, args)
        && TcpStream::connect_timeout(&(address, FALLBACK_SSH_PORT).into(), Duration::from_secs(5)).is_ok()
}

/// Replaces this process with `ssh`.
pub(super) async fn run(
    client: &PlasmaClient,
    project: &Name,
    target: &str,
    args: &[OsString],
) -> Result<()> {
    let (user, name) = match target.rsplit_once('@') {
        Some((user, name)) => (Some(user), name),
        None => (None, target),
    };
    let details = client.get_vm_details(project, &parse_vm_name(name)?).await?;
    let vm = details.with_addresses_in_use().vm;
    let address = match vm.address {
        Some(address) if vm.state == VmState::Running => address,
        _ => {
            let hint = format!("start it with `hearth vm start {name} --wait`");
            return Err(fail(
                ErrorKind::FailedPrecondition,
                format!("the VM `{name}` is not running"),
                hint,
            ));
        }
    };
    let user = match user {
        Some(user) => user.to_owned(),
        None => {
            let os_id = info::fetch(client, &vm).await.and_then(|guest| guest.os_id);
            default_user(&os_id.unwrap_or_default()).to_owned()
        }
    };

    // Addresses are reused, so store the host key under the VM's id.
    let alias = format!("HostKeyAlias=hearth-{}", vm.id);
    let mut ssh = Command::new("ssh");
    if needs_fallback_port(address, args) {
        ssh.args(["-p", &FALLBACK_SSH_PORT.to_string()]);
    }
    // `exec` returns only if it fails.
    let error = ssh
        .args(["-o", &alias, "-l", &user, &address.to_string()])
        .args(args)
        .exec();
    let hint = "install OpenSSH's client, in Debian the package openssh-client";
    Err(fail(
        ErrorKind::FailedPrecondition,
        format!("cannot run `ssh`: {error}"),
        hint,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fallback_port_is_used_if_open_and_no_port_is_specified() {
        // Each test process uses its own loopback address, because the port is fixed.
        let [.., high, low] = std::process::id().to_be_bytes();
        let address = IpAddr::from([127, 78, high, low]);
        let needs_fallback = |args: &str| {
            // `-F /dev/null` keeps the user's SSH configuration out of the test.
            let args = ["-F", "/dev/null"].into_iter().chain(args.split(' '));
            needs_fallback_port(address, &Vec::from_iter(args.map(OsString::from)))
        };
        // Nothing listens on the fallback port yet.
        assert!(!needs_fallback("true"));
        let _forward = std::net::TcpListener::bind((address, FALLBACK_SSH_PORT)).unwrap();
        // This `-p` belongs to the remote command, not to `ssh`.
        assert!(needs_fallback("-i key mkdir -p 2222"));
        assert!(!needs_fallback("-p 2222 true"));
    }
}
