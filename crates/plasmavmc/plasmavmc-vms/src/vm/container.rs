//! Reads the output of a container's command, and sends signals to it.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use hearth_service::error::ApiError;
use iam_client::OpContext;
use plasmavmc_client::agent::guest_call::Request;
use plasmavmc_client::agent::{OutputReport, OutputRequest};
use plasmavmc_client::container::{MAX_OUTPUT_WAIT_S, Output, OutputChunk, OutputQuery};
use plasmavmc_store::records::VmRecord;

use crate::App;
use crate::error::{invalid, precondition};
use crate::lookup::{find_running_vm, find_vm};

/// The time that the node gets for a call, besides the requested wait.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_SIGNAL_BYTES: usize = 16;

/// `action` completes the sentence "it cannot ...".
pub(crate) fn check_not_container(vm: &VmRecord, action: &str) -> Result<(), ApiError> {
    if vm.microvm.container.is_none() {
        return Ok(());
    }
    let message = format!("VM `{}` is a container, so it cannot {action}", vm.name);
    Err(precondition(message)
        .hint("its root disk holds only the changes to its image; create a new VM instead"))
}

fn check_is_container(vm: &VmRecord, alternative: &str) -> Result<(), ApiError> {
    if vm.microvm.container.is_some() {
        return Ok(());
    }
    Err(precondition(format!("VM `{}` is not a container", vm.name))
        .hint(format!("use `hearth {alternative}`")))
}

pub async fn output(
    app: &App,
    ctx: &OpContext,
    project: &str,
    vm: &str,
    query: &OutputQuery,
) -> Result<Output, ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.vm.console", project)?;
    if query.wait_s > MAX_OUTPUT_WAIT_S {
        return Err(invalid(format!("`wait_s` must be at most {MAX_OUTPUT_WAIT_S}")));
    }
    let vm = find_vm(&scope, vm).await?.record.value;
    check_is_container(&vm, "vm logs")?;
    let request = Request::Output(OutputRequest {
        offset: query.offset,
        wait_ms: query.wait_s * 1000,
        acknowledge: query.acknowledge,
    });
    let timeout = Duration::from_secs(query.wait_s.into()) + CALL_TIMEOUT;
    let node = app.hub().node_calls(&vm.placement.node).await?;
    let reply = node.call(Some(&vm), request, timeout).await?;
    Ok(output_response(reply.output.unwrap_or_default()))
}

fn output_response(report: OutputReport) -> Output {
    let mut output = Output::default();
    for reported in report.chunks {
        let mut chunk = OutputChunk::default();
        chunk.is_stderr = reported.is_stderr;
        chunk.data_base64 = BASE64.encode(reported.data);
        output.chunks.push(chunk);
    }
    output.next_offset = report.next_offset;
    output.end_offset = report.end_offset;
    output.has_gap = report.has_gap;
    output.exit_code = report.exit_code;
    output.signal = report.signal;
    output
}

pub async fn signal(
    app: &App,
    ctx: &OpContext,
    project: &str,
    vm: &str,
    signal: String,
) -> Result<(), ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.vm.exec", project)?;
    if !(1..=MAX_SIGNAL_BYTES).contains(&signal.len()) {
        return Err(invalid("invalid signal").hint("give a name such as SIGHUP, or a number"));
    }
    let vm = find_running_vm(&scope, vm).await?.record.value;
    check_is_container(&vm, "vm exec")?;
    let node = app.hub().node_calls(&vm.placement.node).await?;
    node.call(Some(&vm), Request::Signal(signal), CALL_TIMEOUT)
        .await
        .map(drop)
}
