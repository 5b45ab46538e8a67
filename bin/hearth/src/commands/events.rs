//! `hearth vm watch`: streams a project's VM and operation events, one per line.

use std::collections::BTreeMap;
use std::io::Write;

use anyhow::Result;
use hearth_types::{ErrorKind, VmId};
use plasmavmc_client::events::Event;
use serde_json::json;
use time::OffsetDateTime;
use time::macros::format_description;

use super::env::Env;
use crate::output::{Format, escape, note};

/// Prints events until the command is interrupted or standard output is closed. `after` is the ID of an
/// earlier event, after which to resume.
pub(super) async fn run(env: &Env, after: Option<String>) -> Result<()> {
    let project = env.project()?;
    let mut events = env.plasmavmc().await?.events(&project, after);
    // The event for a deleted VM has only its ID, so remember the names from earlier events.
    let mut vm_names = BTreeMap::new();
    loop {
        let event = match events.next().await {
            Ok(event) => event,
            Err(error) if error.kind() == Some(ErrorKind::Unavailable) => {
                note("waiting for PlasmaVMC");
                continue;
            }
            Err(error) => return Err(error.into()),
        };
        if let Event::Vm(vm) = &event {
            vm_names.insert(vm.id, vm.name.clone());
        }
        let line = match env.out.format {
            Format::Table => {
                let now =
                    OffsetDateTime::now_utc().format(format_description!("[hour]:[minute]:[second]Z"))?;
                let name = |id: &VmId| {
                    vm_names
                        .get(id)
                        .map_or_else(|| id.to_string(), ToString::to_string)
                };
                format!("{now}  {}", escape(&format_event(&event, name)))
            }
            _ => {
                let event_json = crate::output::unknown::as_sent(&event)?;
                json!({"id": events.position(), "event": event_json}).to_string()
            }
        };
        let mut out = std::io::stdout().lock();
        let is_closed = writeln!(out, "{line}").and_then(|()| out.flush()).is_err();
        if is_closed {
            return Ok(());
        }
    }
}

fn format_event(event: &Event, vm_name: impl Fn(&VmId) -> String) -> String {
    let reason_suffix =
        |text: &Option<String>| text.as_ref().map(|text| format!(": {text}")).unwrap_or_default();
    match event {
        Event::Vm(vm) => {
            let node = vm.node.as_deref().unwrap_or("no node");
            let state = vm.state;
            format!(
                "vm {}  {state} on {node}{}",
                vm.name,
                reason_suffix(&vm.state_reason)
            )
        }
        Event::Operation(operation) => {
            let target = operation.volume.as_ref().unwrap_or(&operation.vm);
            let state = operation.state.as_str();
            format!(
                "operation {}  {} by {}, {state}{}",
                operation.kind,
                target,
                operation.who,
                reason_suffix(&operation.error)
            )
        }
        Event::Gone(vm) => format!("vm {}  deleted", vm_name(vm)),
        Event::Reset => "some events were missed; `hearth vm list` shows the current state".to_owned(),
    }
}
