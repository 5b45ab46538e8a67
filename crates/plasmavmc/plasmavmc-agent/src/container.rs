//! The kernel and the container of a microVM: their images, the init's configuration, and the command's output.

use std::io;
use std::time::Duration;

use plasmavmc_client::agent::output_report::Chunk;
use plasmavmc_client::agent::{OutputReport, OutputRequest, VmSpec};
use plasmavmc_client::container::Container;
use plasmavmc_hypervisor::{ContainerSpec, MachineId, MicroVmSpec};
use plasmavmc_init::exchange::{Exchange, Exit, Output, Stream};
use plasmavmc_init::{InitConfig, InitMount};
use tokio::time::Instant;

use crate::disks::cached_image;
use crate::error::VmError;
use crate::node::Node;

const MAX_OUTPUT_BYTES: u64 = 1 << 20;
/// How often a waiting reader checks the exchange disk.
const OUTPUT_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Downloads the VM's kernel and container images if necessary. The caller adds the container's network.
pub(crate) async fn microvm_spec(node: &Node, spec: &VmSpec) -> Result<MicroVmSpec, VmError> {
    let mut microvm = MicroVmSpec::default();
    if let Some(kernel) = &spec.kernel {
        microvm.kernel_image = Some(cached_image(node, kernel).await?);
    }
    if let Some(image) = &spec.container_image {
        microvm.container = Some(ContainerSpec {
            config: init_config(spec)?,
            image: cached_image(node, image).await?,
        });
    }
    Ok(microvm)
}

fn init_config(spec: &VmSpec) -> Result<InitConfig, VmError> {
    let container: Container = serde_json::from_str(&spec.container_json)
        .map_err(|error| VmError::Spec(format!("this agent cannot run the container: {error}")))?;
    let mut mounts = Vec::new();
    for mount in container.mounts {
        let mut volumes = (0..).zip(&spec.volumes);
        let found = volumes.find(|(_, volume)| mount.volume.as_ref() == Some(&volume.volume_id));
        // Without its volume, the command would write its data to the root disk.
        let Some((volume, _)) = found else {
            return Err(VmError::Spec(format!(
                "the volume for `{}` is missing; attach one",
                mount.path
            )));
        };
        mounts.push(InitMount {
            volume,
            path: mount.path,
            read_only: mount.read_only,
        });
    }
    Ok(InitConfig {
        hostname: spec.hostname.clone(),
        command: container.command,
        env: container
            .env
            .iter()
            .map(|(name, value)| format!("{name}={value}"))
            .collect(),
        user: container.user.unwrap_or_default(),
        working_dir: container.working_dir.unwrap_or_default(),
        stop_signal: container.stop_signal.unwrap_or_default(),
        waits_for_reader: container.wait_for_reader,
        network: None,
        mounts,
    })
}

fn open_exchange(node: &Node, id: &MachineId) -> io::Result<Option<Exchange>> {
    // Only one backend has the VM's directory.
    for hypervisor in node.registry.iter() {
        match hypervisor.open_exchange(id) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            result => return result.map(Some),
        }
    }
    Ok(None)
}

/// Returns how the container's command has ended, or `None` if the VM is no container or its init has not said.
pub(crate) fn exit_of(node: &Node, id: &MachineId) -> Option<Exit> {
    open_exchange(node, id).ok()??.exit().ok()?
}

pub(crate) fn describe(exit: Exit) -> String {
    match exit {
        Exit::Code(code) => format!("the command exited with code {code}"),
        Exit::Signal(signal) => format!("the command was ended by signal {signal}"),
    }
}

/// Waits until there is output, the command has ended, or the request's time is up. The VM may not exist yet.
pub(crate) async fn read_output(
    node: &Node,
    id: &MachineId,
    request: &OutputRequest,
) -> io::Result<OutputReport> {
    let deadline = Instant::now() + Duration::from_millis(request.wait_ms.into());
    let mut exchange = None;
    let mut output = Output {
        next_offset: request.offset,
        end_offset: request.offset,
        ..Output::default()
    };
    loop {
        if exchange.is_none() {
            exchange = open_exchange(node, id)?;
        }
        match exchange.as_ref().map(|exchange| read_once(exchange, request)) {
            Some(Ok(read)) => output = read,
            // The file is being created.
            Some(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => {}
            Some(Err(error)) => return Err(error),
            None => {}
        }
        if output.next_offset != request.offset || output.exit.is_some() || Instant::now() >= deadline {
            return Ok(report(output));
        }
        tokio::time::sleep(OUTPUT_POLL_INTERVAL).await;
    }
}

fn read_once(exchange: &Exchange, request: &OutputRequest) -> io::Result<Output> {
    let output = exchange.read(request.offset, MAX_OUTPUT_BYTES)?;
    if request.acknowledge && request.offset <= output.end_offset {
        exchange.acknowledge(request.offset)?;
    }
    Ok(output)
}

fn report(output: Output) -> OutputReport {
    let chunks = output.records.into_iter().map(|(stream, data)| Chunk {
        is_stderr: stream == Stream::Stderr,
        data,
    });
    let (exit_code, signal) = match output.exit {
        None => (None, None),
        Some(Exit::Code(code)) => (Some(code.into()), None),
        Some(Exit::Signal(signal)) => (None, Some(signal.into())),
    };
    OutputReport {
        chunks: chunks.collect(),
        next_offset: output.next_offset,
        end_offset: output.end_offset,
        has_gap: output.has_gap,
        exit_code,
        signal,
    }
}
