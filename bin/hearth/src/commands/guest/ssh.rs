//! `hearth vm ssh`.

use std::ffi::OsString;
use std::net::{IpAddr, TcpStream};
use std::process::Command;
use std::time::Duration;

use anyhow::Result;
use hearth_service::os::CommandExt;
use hearth_types::{ErrorKind, Name};
use plasmavmc_client::PlasmaClient;
use plasmavmc_client::types::VmState;

use crate::commands::vm::existing;
use crate::failure::fail;

/// With user-mode networking, the agent forwards this port to the guest's port 22 if it cannot listen on port
/// 22 itself.
const SHIFTED_PORT: u16 = 10_022;

/// Returns the user for which cloud-init installs SSH keys in the distribution's cloud images.
fn default_user(os_id: &str) -> &str {
    match os_id {
        "debian" | "ubuntu" | "fedora" | "almalinux" | "rocky" | "alpine" | "arch" | "freebsd" => os_id,
        "centos" | "rhel" => "cloud-user",
        "mswindows" => "Administrator",
        _ => "root",
    }
}

/// Returns whether `ssh` must connect to [`SHIFTED_PORT`]. In that case, port 22 of the loopback address is
/// either closed or the host's own SSH server.
fn needs_shifted_port(address: IpAddr, args: &[OsString]) -> bool {
    let uses_default_port = || {
        let settings = Command::new("ssh")
            .args(["-G", &address.to_string()])
            .args(args)
            .output();
        settings.is_ok_and(|settings| {
            String::from_utf8_lossy(&settings.stdout)
                .lines()
                .any(|line| line == "port 22")
        })
    };
    address.is_loopback()
        && uses_default_port()
        && TcpStream::connect_timeout(&(address, SHIFTED_PORT).into(), Duration::from_secs(5)).is_ok()
}

/// Replaces this process with `ssh`.
pub(super) async fn run(
    client: &PlasmaClient,
    project: &Name,
    target: &str,
    args: &[OsString],
) -> Result<()> {
    let (user, name) = target
        .rsplit_once('@')
        .map_or((None, target), |(user, name)| (Some(user), name));
    let vm = client.get_vm(project, &existing(name)?).await?;
    let Some(address) = vm.address.filter(|_| vm.state == VmState::Running) else {
        let hint = format!("start it with `hearth vm start {name} --wait`");
        return Err(fail(
            ErrorKind::FailedPrecondition,
            format!("the VM `{name}` is not running"),
            hint,
        ));
    };
    let user = match user {
        Some(user) => user.to_owned(),
        None => {
            let os_id = super::info(client, &vm).await.and_then(|guest| guest.os_id);
            default_user(&os_id.unwrap_or_default()).to_owned()
        }
    };
    // Addresses are reused, so store the host key under the VM's id.
    let alias = format!("HostKeyAlias=hearth-{}", vm.id);
    let mut ssh = Command::new("ssh");
    if needs_shifted_port(address, args) {
        ssh.args(["-p", &SHIFTED_PORT.to_string()]);
    }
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
    fn the_shifted_port_is_used_if_it_is_open_and_no_other_is_given() {
        let [.., high, low] = std::process::id().to_be_bytes();
        let address = IpAddr::from([127, 78, high, low]);
        let needs = |args: &str| {
            let args = ["-F", "/dev/null"].into_iter().chain(args.split(' '));
            needs_shifted_port(address, &Vec::from_iter(args.map(OsString::from)))
        };
        assert!(!needs("true"));
        let _forward = std::net::TcpListener::bind((address, SHIFTED_PORT)).unwrap();
        assert!(needs("-i key mkdir -p 2222"));
        assert!(!needs("-p 2222 true"));
    }
}
