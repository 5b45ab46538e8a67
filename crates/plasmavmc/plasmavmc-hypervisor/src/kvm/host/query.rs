//! Asks the installed QEMU what it supports, in a process without a machine.

use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::Stdio;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::io::AsyncReadExt;
use tokio::process::Command;
use tokio::time::timeout;

use super::cpu_model;
use crate::kvm::qmp::Qmp;
use crate::{AcceleratorKind, HostInfo, HypervisorError};

const LIMIT: Duration = Duration::from_secs(30);
pub(crate) const Q35: &str = "pc-q35-";

const OPTIONAL_DEVICES: [&str; 3] = ["virtio-balloon-pci", "i6300esb", "pvpanic"];

/// What QEMU supports.
#[derive(Debug, Default)]
pub(super) struct Supported {
    /// Without `features`.
    pub(super) info: HostInfo,
    /// Those of [`OPTIONAL_DEVICES`] that it has.
    pub(super) devices: Vec<String>,
}

/// Runs `qemu`, a command without arguments, and returns its answers or its last message.
pub(super) async fn run(mut qemu: Command, accelerator: AcceleratorKind) -> Result<Supported, String> {
    let sockets = UnixStream::pair().and_then(|(ours, theirs)| {
        ours.set_nonblocking(true)?;
        Ok((tokio::net::UnixStream::from_std(ours)?, OwnedFd::from(theirs)))
    });
    let (ours, theirs) = sockets.map_err(|error| error.to_string())?;
    qemu.args(["-machine", "none", "-accel", accelerator.as_str()])
        .args(["-nodefaults", "-no-user-config", "-display", "none"])
        .args([
            "-chardev",
            "socket,id=monitor,fd=0",
            "-mon",
            "chardev=monitor,mode=control",
        ])
        .stdin(theirs)
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .kill_on_drop(true);
    // Without a monitor QEMU would wait forever, so it must not outlive this process.
    // SAFETY: `prctl` is async-signal-safe and touches no memory of this process.
    #[expect(unsafe_code, reason = "a hook between fork and exec")]
    unsafe {
        qemu.pre_exec(|| Ok(nix::sys::prctl::set_pdeathsig(nix::sys::signal::SIGKILL)?));
    }
    let mut child = qemu.spawn().map_err(|error| error.to_string())?;
    drop(qemu);
    let answers = ask(ours, accelerator).await;
    // It may have exited already; either way it is reaped.
    let _ = child.kill().await;
    let mut messages = String::new();
    if let (Err(_), Some(mut stderr)) = (&answers, child.stderr.take()) {
        let _ = timeout(LIMIT, stderr.read_to_string(&mut messages)).await;
    }
    answers.map_err(|error| {
        messages
            .lines()
            .last()
            .map_or_else(|| error.to_string(), str::to_owned)
    })
}

async fn ask(
    stream: tokio::net::UnixStream,
    accelerator: AcceleratorKind,
) -> Result<Supported, HypervisorError> {
    let mut qmp = Qmp::negotiate(stream, LIMIT).await?;
    let version = qmp.execute("query-version", json!({}), LIMIT).await?;
    let machines = qmp.execute("query-machines", json!({}), LIMIT).await?;
    let models = qmp.execute("query-cpu-definitions", json!({}), LIMIT).await?;
    let is_kvm = accelerator == AcceleratorKind::Kvm;
    let best = json!({ "type": "static", "model": { "name": if is_kvm { "host" } else { "max" } } });
    let cpu = qmp.execute("query-cpu-model-expansion", best, LIMIT).await?;
    let mut devices = Vec::new();
    // One by one, because listing all devices would load every module of QEMU.
    for name in OPTIONAL_DEVICES {
        let described = qmp
            .execute("device-list-properties", json!({ "typename": name }), LIMIT)
            .await;
        match described {
            Ok(_) => devices.push(name.to_owned()),
            Err(HypervisorError::Monitor(_)) if !qmp.is_closed() => {}
            Err(error) => return Err(error),
        }
    }

    let properties = cpu["model"]["props"].as_object().into_iter().flatten();
    let flags: Vec<String> = properties
        .filter(|(_, on)| **on == true)
        .map(|(flag, _)| flag.clone())
        .collect();
    let mut cpu_models = vec![cpu_model::HOST.to_owned()];
    cpu_models.extend(cpu_model::levels(&flags));
    cpu_models.extend(named_models(&models));
    let mut info = HostInfo {
        qemu_version: version_text(&version),
        machine_types: machine_types(&machines),
        cpu_models,
        ..HostInfo::default()
    };
    if is_kvm {
        info.cpu_vendor = cpu["model"]["props"]["vendor"]
            .as_str()
            .unwrap_or_default()
            .to_owned();
        info.cpu_flags = flags;
    }
    Ok(Supported { info, devices })
}

/// The result of `query-version` as text.
pub(crate) fn version_text(version: &Value) -> String {
    let qemu = &version["qemu"];
    format!("{}.{}.{}", qemu["major"], qemu["minor"], qemu["micro"])
}

fn names(list: &Value, keep: fn(&Value) -> bool) -> Vec<String> {
    let kept = list.as_array().into_iter().flatten().filter(|entry| keep(entry));
    kept.filter_map(|entry| Some(entry["name"].as_str()?.to_owned()))
        .collect()
}

fn named_models(definitions: &Value) -> Vec<String> {
    let mut models = names(definitions, |model| {
        let complete = model["unavailable-features"]
            .as_array()
            .is_some_and(Vec::is_empty);
        // `base` is static and has no flags at all.
        complete && model["migration-safe"] == true && model["static"] == false
    });
    models.sort();
    models
}

fn machine_types(machines: &Value) -> Vec<String> {
    let mut types = names(machines, |_| true);
    types.retain(|name| name.starts_with(Q35));
    types.sort_by_cached_key(|name| {
        let numbers = name.trim_start_matches(Q35).split('.');
        numbers
            .map(|number| number.parse().ok())
            .collect::<Vec<Option<u32>>>()
    });
    types
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn machine_types_are_ordered_by_version() {
        let all = [
            "pc-q35-10.0",
            "microvm",
            "pc-q35-9.2",
            "pc-i440fx-9.2",
            "pc-q35-4.0.1",
            "pc-q35-4.0",
        ];
        let sorted = machine_types(&all.iter().map(|name| json!({ "name": name })).collect());
        assert_eq!(
            sorted,
            ["pc-q35-4.0", "pc-q35-4.0.1", "pc-q35-9.2", "pc-q35-10.0"]
        );
    }
}
