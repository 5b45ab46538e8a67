//! A strict mock of Firecracker's API server, run as a separate process. It is used only in tests and is
//! never shipped.
//!
//! The mock is written from Firecracker's public API description. It validates every request field, limit and
//! ordering rule, and responds in Firecracker's format. It rejects anything that it does not know, so an
//! omission makes it stricter than Firecracker, never more lenient.
//!
//! No real guest runs. While the machine is "running", the mock prints numbered ticks on the serial console and
//! echoes its input. It opens its tap as Firecracker does. The guest ends like Linux booted with `reboot=k panic=1`:
//!
//! | cause | on the console | the process |
//! |---|---|---|
//! | Ctrl+Alt+Del, or the input `reboot` | `reboot: Restarting system` | exits successfully |
//! | the input `panic` | `Kernel panic - not syncing` | exits successfully |
//! | the input `poweroff` | `reboot: System halted` | keeps running, and reports `Running` |

#![allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "stdout and stderr are part of the mocked interface"
)]

mod machine;
mod requests;
mod wire;

use std::process::ExitCode;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinSet;

use machine::Machine;
use wire::ApiResponse;

/// Firecracker's limit on the size of a request body.
const MAX_BODY_BYTES: usize = 51_200;
const BAD_ARGUMENTS_EXIT_CODE: u8 = 153;
const MAX_CONNECTIONS: usize = 32;
/// Firecracker's limit on the length of an instance id.
const MAX_ID_LEN: usize = 64;

struct Options {
    id: String,
    socket: String,
}

fn parse_options() -> Result<Options, String> {
    let mut id = "anonymous-instance".to_owned();
    let mut socket = None;
    let mut args = std::env::args().skip(1);
    while let Some(name) = args.next() {
        let mut next_value = || args.next().ok_or(format!("argument `{name}` needs a value"));
        match name.as_str() {
            "--id" => id = next_value()?,
            "--api-sock" => socket = Some(next_value()?),
            other => return Err(format!("found argument `{other}` which wasn't expected")),
        }
    }
    let is_valid_char = |c: char| c.is_ascii_alphanumeric() || c == '-';
    if id.is_empty() || id.len() > MAX_ID_LEN || !id.chars().all(is_valid_char) {
        return Err(format!("invalid instance ID: {id}"));
    }
    let socket = socket.ok_or("the argument `--api-sock` is missing")?;
    Ok(Options { id, socket })
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let options = match parse_options() {
        Ok(options) => options,
        Err(message) => {
            eprintln!("Arguments parsing error: {message}");
            return ExitCode::from(BAD_ARGUMENTS_EXIT_CODE);
        }
    };
    let listener = match UnixListener::bind(&options.socket) {
        Ok(listener) => listener,
        Err(error) => {
            eprintln!("Failed to open the API socket at: {}: {error}", options.socket);
            return ExitCode::FAILURE;
        }
    };
    let machine = Arc::new(Mutex::new(Machine::new(options.id)));
    // The set holds the guest's task and one task per connection.
    let mut tasks = JoinSet::new();
    tasks.spawn(machine::run_guest(machine.clone()));
    loop {
        tokio::select! {
            accepted = listener.accept() => {
                let Ok((stream, _)) = accepted else { return ExitCode::FAILURE };
                if tasks.len() < MAX_CONNECTIONS {
                    tasks.spawn(serve(stream, machine.clone()));
                }
            }
            // Remove finished tasks, so that they no longer count against the limit.
            Some(_) = tasks.join_next() => {}
        }
    }
}

async fn serve(stream: UnixStream, machine: Arc<Mutex<Machine>>) {
    let service = service_fn(|request: hyper::Request<hyper::body::Incoming>| {
        let machine = machine.clone();
        async move {
            let (head, body) = request.into_parts();
            let api_response = match Limited::new(body, MAX_BODY_BYTES).collect().await {
                Ok(body) => {
                    requests::handle_request(&machine, &head.method, head.uri.path(), &body.to_bytes())
                }
                Err(_) => ApiResponse::fault("Request payload with size too large."),
            };
            let mut response = hyper::Response::new(Full::new(Bytes::from(api_response.body)));
            *response.status_mut() = api_response.status;
            Ok::<_, std::convert::Infallible>(response)
        }
    });
    // A connection error, such as a client disconnect, affects only this connection.
    let _ = hyper::server::conn::http1::Builder::new()
        .serve_connection(TokioIo::new(stream), service)
        .await;
}
