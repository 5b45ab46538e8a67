//! Request routing and validation for the mock Firecracker API.

use std::sync::{Mutex, PoisonError};

use hyper::Method;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::machine::{Machine, State};
use crate::wire::{
    Action, ActionType, ApiResponse, BootSource, Drive, Entropy, Logger, MachineConfig, Metrics, MmdsConfig,
    NetworkInterface, Serial, Vm, Vsock,
};

/// A parsed configuration change that has not been applied to the machine yet.
type ConfigChange = Box<dyn FnOnce(&mut Machine) -> Result<(), String>>;

const PRE_BOOT_ERROR: &str = "The requested operation is not supported before starting the microVM.";
const POST_BOOT_ERROR: &str = "The requested operation is not supported after starting the microVM.";

/// Handles one API request.
pub(crate) fn handle_request(
    machine: &Mutex<Machine>,
    method: &Method,
    path: &str,
    body: &[u8],
) -> ApiResponse {
    let mut machine = machine.lock().unwrap_or_else(PoisonError::into_inner);
    machine.log(&format!(
        "The API server received a {method} request on \"{path}\"."
    ));
    let result = match *method {
        Method::GET => get(&machine, path, body),
        Method::PUT if body.is_empty() => Err("Empty PUT request.".to_owned()),
        Method::PUT => put(&mut machine, path, body),
        Method::PATCH if body.is_empty() => Err("Empty PATCH request.".to_owned()),
        Method::PATCH => patch(&mut machine, path, body),
        _ => Err(invalid_route_error(method, path)),
    };
    let response = result.unwrap_or_else(ApiResponse::fault);
    machine.log(&format!(
        "The request was answered with {}. {}",
        response.status, response.body
    ));
    response
}

fn invalid_route_error(method: &Method, path: &str) -> String {
    let resource = path.trim_start_matches('/').split('/').next().unwrap_or_default();
    format!("Invalid request method and/or path: {method} {resource}.")
}

fn parse_body<T: DeserializeOwned>(body: &[u8]) -> Result<T, String> {
    serde_json::from_slice(body)
        .map_err(|e| format!("An error occurred when deserializing the json body of a request: {e}."))
}

fn get(machine: &Machine, path: &str, body: &[u8]) -> Result<ApiResponse, String> {
    if !body.is_empty() {
        return Err("GET request cannot have a body.".to_owned());
    }
    match path {
        "/" => Ok(ApiResponse::json_body(&json!({
            "id": machine.id, "state": machine.state.as_str(), "vmm_version": "0.0.0-imitation",
            "app_name": "Firecracker",
        }))),
        "/version" => Ok(ApiResponse::json_body(
            &json!({"firecracker_version": "0.0.0-imitation"}),
        )),
        "/machine-config" => Ok(ApiResponse::json_body(&json!({
            "vcpu_count": machine.vcpus, "mem_size_mib": machine.memory_mib, "smt": false,
            "track_dirty_pages": false, "huge_pages": "None",
        }))),
        _ => Err(invalid_route_error(&Method::GET, path)),
    }
}

fn put(machine: &mut Machine, path: &str, body: &[u8]) -> Result<ApiResponse, String> {
    let (resource, id) = match path.trim_start_matches('/').split_once('/') {
        Some((resource, id)) => (resource, Some(id)),
        None => (path.trim_start_matches('/'), None),
    };
    // Actions and the contents of the metadata service (MMDS) are also accepted after the boot.
    match (resource, id) {
        ("actions", None) => return run_action(machine, parse_body::<Action>(body)?.action_type),
        ("mmds", None) => return validate_mmds_contents(body),
        _ => {}
    }

    // Everything else configures the machine. Like Firecracker, parse the body before checking the state.
    let apply_change = parse_config_change(path, resource, id, body)?;
    if machine.state != State::NotStarted {
        return Err(POST_BOOT_ERROR.to_owned());
    }
    apply_change(machine)?;
    Ok(ApiResponse::no_content())
}

fn validate_mmds_contents(body: &[u8]) -> Result<ApiResponse, String> {
    let contents = parse_body::<Value>(body)?;
    if !contents.is_object() {
        return Err("The MMDS data store must be a JSON object.".to_owned());
    }
    Ok(ApiResponse::no_content())
}

/// Parses a PUT request to `path`, which is `/RESOURCE` or `/RESOURCE/ID`.
fn parse_config_change(
    path: &str,
    resource: &str,
    id: Option<&str>,
    body: &[u8],
) -> Result<ConfigChange, String> {
    let change = match (resource, id) {
        ("machine-config", None) => deferred(parse_body::<MachineConfig>(body)?, Machine::set_machine_config),
        ("boot-source", None) => deferred(parse_body::<BootSource>(body)?, Machine::set_boot),
        ("logger", None) => deferred(parse_body::<Logger>(body)?, Machine::set_logger),
        ("metrics", None) => deferred(parse_body::<Metrics>(body)?, Machine::set_metrics),
        ("vsock", None) => deferred(parse_body::<Vsock>(body)?, Machine::set_vsock),
        // These two are only validated; the mock keeps no state for them.
        ("serial", None) => deferred(parse_body::<Serial>(body)?, |_, _| Ok(())),
        ("entropy", None) => deferred(parse_body::<Entropy>(body)?, |_, _| Ok(())),
        ("drives", id) => {
            let id = validate_id(id)?;
            let drive = parse_body::<Drive>(body)?;
            if id != drive.drive_id {
                return Err("The id from the path does not match the id from the body!".to_owned());
            }
            deferred(drive, Machine::set_drive)
        }
        ("network-interfaces", id) => {
            let id = validate_id(id)?;
            let nic = parse_body::<NetworkInterface>(body)?;
            if id != nic.iface_id {
                return Err(format!(
                    "The id from the path [{id}] does not match the id from the body [{}]!",
                    nic.iface_id
                ));
            }
            deferred(nic, Machine::set_nic)
        }
        ("mmds", Some("config")) => deferred(parse_body::<MmdsConfig>(body)?, Machine::set_mmds),
        _ => return Err(invalid_route_error(&Method::PUT, path)),
    };
    Ok(change)
}

/// Binds `value` to its setter, so that the change can be applied after the state check.
fn deferred<T: 'static>(
    value: T,
    set: impl FnOnce(&mut Machine, T) -> Result<(), String> + 'static,
) -> ConfigChange {
    Box::new(move |machine| set(machine, value))
}

fn run_action(machine: &mut Machine, action: ActionType) -> Result<ApiResponse, String> {
    let has_started = machine.state != State::NotStarted;
    match action {
        ActionType::InstanceStart if has_started => return Err(POST_BOOT_ERROR.to_owned()),
        ActionType::InstanceStart => machine.boot()?,
        ActionType::FlushMetrics | ActionType::SendCtrlAltDel if !has_started => {
            return Err(PRE_BOOT_ERROR.to_owned());
        }
        ActionType::FlushMetrics => machine.flush_metrics()?,
        ActionType::SendCtrlAltDel => machine.ctrl_alt_del(),
    }
    Ok(ApiResponse::no_content())
}

fn patch(machine: &mut Machine, path: &str, body: &[u8]) -> Result<ApiResponse, String> {
    if path != "/vm" {
        return Err(invalid_route_error(&Method::PATCH, path));
    }
    let requested = parse_body::<Vm>(body)?.state;
    if machine.state == State::NotStarted {
        return Err(PRE_BOOT_ERROR.to_owned());
    }
    machine.set_vm_state(requested);
    Ok(ApiResponse::no_content())
}

fn validate_id(id: Option<&str>) -> Result<&str, String> {
    let id = id.filter(|id| !id.is_empty()).ok_or("The ID cannot be empty.")?;
    if id.chars().all(|c| c == '_' || c.is_alphanumeric()) {
        Ok(id)
    } else {
        Err("API Resource IDs can only contain alphanumeric characters and underscores.".to_owned())
    }
}
