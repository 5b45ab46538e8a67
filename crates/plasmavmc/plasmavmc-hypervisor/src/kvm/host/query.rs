//! Queries the capabilities of the installed QEMU, using short-lived processes that run no guest.

use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::Stdio;
use std::time::Duration;

use plasmavmc_core::pci::Chipset;
use serde_json::{Value, json};
use tokio::io::AsyncReadExt;
use tokio::process::{Child, Command};
use tokio::time::timeout;

use super::cpu_model;
use crate::kvm::qmp::Qmp;
use crate::{AcceleratorKind, HostInfo, HypervisorError};

pub(super) const QUERY_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) const MICROVM_MACHINE: &str = "microvm,acpi=on,pcie=on,rtc=on";

const OPTIONAL_DEVICES: [&str; 3] = ["virtio-balloon-pci", "i6300esb", "pvpanic"];

/// Why a query has no result.
#[derive(Debug, thiserror::Error)]
pub(super) enum QueryError {
    /// QEMU's last message on stderr, if any.
    #[error("{0}")]
    Failed(String),
    /// The host is too busy, which says nothing about what it supports.
    #[error("not known yet: QEMU did not respond within {} s, and the probe is repeated", QUERY_TIMEOUT.as_secs())]
    TimedOut,
}

/// The capabilities that QEMU reports.
#[derive(Debug, Default)]
pub(super) struct QemuCapabilities {
    /// The caller fills in `features`.
    pub(super) info: HostInfo,
    /// The entries of [`OPTIONAL_DEVICES`] that this QEMU supports.
    pub(super) devices: Vec<String>,
}

/// Runs `qemu`, a command without arguments, and queries its capabilities.
pub(super) async fn run(
    mut qemu: Command,
    accelerator: AcceleratorKind,
) -> Result<QemuCapabilities, QueryError> {
    qemu.args(["-machine", "none", "-accel", accelerator.as_str()]);
    let (child, monitor) = spawn(qemu).map_err(QueryError::Failed)?;
    let result = query_capabilities(monitor, accelerator).await;
    stop_qemu(child, result).await
}

/// Creates a KVM vCPU of the model `host` and returns its physical address bits.
pub(super) async fn host_vcpu(program: &str, arguments: Vec<String>) -> Result<u32, QueryError> {
    let mut qemu = Command::new(program);
    qemu.args(["-machine", "q35", "-accel", "kvm", "-cpu", cpu_model::HOST, "-S"])
        .args(arguments);
    let (child, monitor) = spawn(qemu).map_err(QueryError::Failed)?;
    let result = query_address_bits(monitor).await;
    stop_qemu(child, result).await
}

/// Creates a machine of the type `microvm`, which some distributions leave out of their QEMU.
pub(crate) async fn start_microvm(program: &str, accelerator: AcceleratorKind) -> Result<(), String> {
    let mut qemu = Command::new(program);
    qemu.args(["-machine", MICROVM_MACHINE, "-accel", accelerator.as_str(), "-S"]);
    let (child, monitor) = spawn(qemu)?;
    let result = Qmp::negotiate(monitor, QUERY_TIMEOUT).await.map(drop);
    let result = stop_qemu(child, result).await;
    result.map_err(|error| format!("QEMU cannot start the machine type `microvm`: {error}"))
}

async fn query_address_bits(stream: tokio::net::UnixStream) -> Result<u32, HypervisorError> {
    let mut qmp = Qmp::negotiate(stream, QUERY_TIMEOUT).await?;
    let cpus = qmp.execute("query-cpus-fast", json!({}), QUERY_TIMEOUT).await?;
    let arguments = cpu_property(&cpus, "phys-bits");
    let property = qmp.execute("qom-get", arguments, QUERY_TIMEOUT).await?;
    address_bits(property)
}

/// The arguments of `qom-get` for a property of the first CPU in the result of `query-cpus-fast`.
pub(crate) fn cpu_property(cpus: &Value, name: &str) -> Value {
    json!({ "path": cpus[0]["qom-path"], "property": name })
}

/// Parses the value of the property `phys-bits`.
pub(crate) fn address_bits(property: Value) -> Result<u32, HypervisorError> {
    serde_json::from_value(property)
        .map_err(|error| HypervisorError::Monitor(format!("invalid `phys-bits`: {error}")))
}

/// Returns two connected sockets: this process's end, and QEMU's end.
fn socket_pair() -> std::io::Result<(tokio::net::UnixStream, OwnedFd)> {
    let (parent_end, child_end) = UnixStream::pair()?;
    parent_end.set_nonblocking(true)?;
    let parent_end = tokio::net::UnixStream::from_std(parent_end)?;
    Ok((parent_end, OwnedFd::from(child_end)))
}

/// Starts QEMU and returns the process and its QMP socket. QEMU gets the other end as its standard input.
fn spawn(mut qemu: Command) -> Result<(Child, tokio::net::UnixStream), String> {
    let (parent_end, child_end) = socket_pair().map_err(|error| error.to_string())?;
    qemu.args(["-nodefaults", "-no-user-config", "-display", "none"])
        .args([
            "-chardev",
            "socket,id=monitor,fd=0",
            "-mon",
            "chardev=monitor,mode=control",
        ])
        .stdin(child_end)
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .kill_on_drop(true);
    // QEMU does not exit when its monitor is closed, so the kernel must kill it if this process dies.
    // SAFETY: `prctl` is async-signal-safe and touches no memory of this process.
    #[expect(unsafe_code, reason = "a hook between fork and exec")]
    unsafe {
        qemu.pre_exec(|| Ok(nix::sys::prctl::set_pdeathsig(nix::sys::signal::SIGKILL)?));
    }
    let child = qemu.spawn().map_err(|error| error.to_string())?;
    Ok((child, parent_end))
}

/// Kills QEMU and passes on the `result` of the query. An error is replaced with QEMU's last line on stderr
/// that is not a warning, if there is such a line.
async fn stop_qemu<T>(mut child: Child, result: Result<T, HypervisorError>) -> Result<T, QueryError> {
    // QEMU may have exited already; either way it is reaped.
    let _ = child.kill().await;
    let error = match result {
        Ok(value) => return Ok(value),
        Err(HypervisorError::Timeout { .. }) => return Err(QueryError::TimedOut),
        Err(error) => error,
    };
    let mut messages = String::new();
    if let Some(mut stderr) = child.stderr.take() {
        let _ = timeout(QUERY_TIMEOUT, stderr.read_to_string(&mut messages)).await;
    }
    match messages.lines().rfind(|line| !line.contains("warning:")) {
        Some(line) => Err(QueryError::Failed(line.to_owned())),
        None => Err(QueryError::Failed(error.to_string())),
    }
}

async fn query_capabilities(
    stream: tokio::net::UnixStream,
    accelerator: AcceleratorKind,
) -> Result<QemuCapabilities, HypervisorError> {
    let mut qmp = Qmp::negotiate(stream, QUERY_TIMEOUT).await?;
    let version = qmp.execute("query-version", json!({}), QUERY_TIMEOUT).await?;
    let machines = qmp.execute("query-machines", json!({}), QUERY_TIMEOUT).await?;
    let models = qmp
        .execute("query-cpu-definitions", json!({}), QUERY_TIMEOUT)
        .await?;
    // The model `max` has every flag that the accelerator supports. Under KVM, it is the same as `host`.
    let max_model = json!({ "type": "static", "model": { "name": "max" } });
    let cpu = qmp
        .execute("query-cpu-model-expansion", max_model, QUERY_TIMEOUT)
        .await?;
    let devices = query_optional_devices(&mut qmp).await?;

    let properties = cpu["model"]["props"].as_object().into_iter().flatten();
    let flags: Vec<String> = properties
        .filter(|(_, enabled)| **enabled == true)
        .map(|(flag, _)| flag.clone())
        .collect();
    let mut cpu_models = vec![cpu_model::HOST.to_owned()];
    let named = named_models(&models);
    cpu_models.extend(cpu_model::levels(&named, &flags));
    cpu_models.extend(named);
    let mut info = HostInfo {
        qemu_version: version_text(&version),
        machine_types: machine_types(&machines),
        cpu_models,
        ..HostInfo::default()
    };
    if accelerator == AcceleratorKind::Kvm {
        info.cpu_vendor = cpu["model"]["props"]["vendor"]
            .as_str()
            .unwrap_or_default()
            .to_owned();
        info.cpu_flags = flags;
    }
    Ok(QemuCapabilities { info, devices })
}

async fn query_optional_devices(qmp: &mut Qmp) -> Result<Vec<String>, HypervisorError> {
    let mut devices = Vec::new();
    // Query the devices one by one, because listing all devices would load every QEMU module.
    for name in OPTIONAL_DEVICES {
        let response = qmp
            .execute(
                "device-list-properties",
                json!({ "typename": name }),
                QUERY_TIMEOUT,
            )
            .await;
        match response {
            Ok(_) => devices.push(name.to_owned()),
            // QEMU rejects the query for a device that it lacks.
            Err(HypervisorError::Qmp { .. } | HypervisorError::Monitor(_)) if !qmp.is_closed() => {}
            Err(error) => return Err(error),
        }
    }
    Ok(devices)
}

/// Formats the result of `query-version` as `major.minor.micro`.
pub(crate) fn version_text(version: &Value) -> String {
    let qemu = &version["qemu"];
    format!("{}.{}.{}", qemu["major"], qemu["minor"], qemu["micro"])
}

/// Returns the `name` of each entry of a JSON array that passes `predicate`.
fn names(list: &Value, predicate: fn(&Value) -> bool) -> Vec<String> {
    let entries = list.as_array().into_iter().flatten();
    entries
        .filter(|entry| predicate(entry))
        .filter_map(|entry| entry["name"].as_str())
        .map(str::to_owned)
        .collect()
}

/// Returns the CPU models that this host can run and that are safe to migrate.
fn named_models(definitions: &Value) -> Vec<String> {
    let mut models = names(definitions, |model| {
        let is_runnable = model["unavailable-features"]
            .as_array()
            .is_some_and(Vec::is_empty);
        // The only static model is `base`, which has no flags at all.
        is_runnable && model["migration-safe"] == true && model["static"] == false
    });
    models.sort();
    models
}

/// Returns the versioned machine types of each chipset, oldest first. Those of q35 come last, because released
/// servers take the last type for the newest.
fn machine_types(machines: &Value) -> Vec<String> {
    let mut types = names(machines, |_| true);
    types.retain(|name| is_pc_machine_type(name));
    types.sort_by_cached_key(|name| (Chipset::Q35.has_machine_type(name), version_numbers(name)));
    types
}

/// Whether `name` is a versioned machine type of q35 or i440fx.
pub(crate) fn is_pc_machine_type(name: &str) -> bool {
    name.starts_with(Chipset::of_machine_type(name).machine_type_prefix())
}

/// Returns the parts of a machine type's version, such as 9 and 2 for `pc-q35-9.2`. A part that is not a
/// number is `None`.
fn version_numbers(machine_type: &str) -> Vec<Option<u32>> {
    let version = machine_type
        .trim_start_matches(Chipset::of_machine_type(machine_type).machine_type_prefix())
        .trim_start_matches("rhel");
    version.split('.').map(|part| part.parse().ok()).collect()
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
            [
                "pc-i440fx-9.2",
                "pc-q35-4.0",
                "pc-q35-4.0.1",
                "pc-q35-9.2",
                "pc-q35-10.0"
            ]
        );
        let rhel = json!([{ "name": "pc-q35-rhel9.4.0" }, { "name": "pc-q35-rhel8.6.0" }]);
        assert_eq!(machine_types(&rhel), ["pc-q35-rhel8.6.0", "pc-q35-rhel9.4.0"]);
    }
}
