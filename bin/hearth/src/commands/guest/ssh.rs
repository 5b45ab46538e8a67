//! `hearth vm ssh`.

use std::ffi::OsString;
use std::process::Command;

use anyhow::Result;
use hearth_service::os::CommandExt;
use hearth_types::{ErrorKind, Name};
use plasmavmc_client::PlasmaClient;
use plasmavmc_client::types::VmState;

use crate::commands::vm::existing;
use crate::failure::fail;

/// The user that cloud-init gives the SSH keys to in a distribution's cloud images.
fn default_user(os_id: &str) -> &str {
    match os_id {
        "debian" | "ubuntu" | "fedora" | "almalinux" | "rocky" | "alpine" | "arch" | "freebsd" => os_id,
        "centos" | "rhel" => "cloud-user",
        "mswindows" => "Administrator",
        _ => "root",
    }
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
    // Addresses are reused, so the host key is remembered under the VM's id.
    let alias = format!("HostKeyAlias=hearth-{}", vm.id);
    let mut ssh = Command::new("ssh");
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
