//! The guest agent. It speaks the part of `qemu-ga-ref(7)` that Hearth uses, so the host needs no second client.
//!
//! An image may have no shell, so commands that begin with `hearth-` replace the scripts that the host would run.

use std::collections::BTreeMap;
use std::io::{self, PipeReader, Read, Write};
use std::process::Stdio;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use nix::sys::signal::{Signal, killpg};
use nix::time::{ClockId, clock_settime};
use nix::unistd::Pid;
use plasmavmc_init::exchange::Exit;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::files::Files;
use crate::processes::{Processes, parse_signal};

pub(crate) const DELIMITER: u8 = 0xff;
/// The limit of `qemu-ga` for each output stream of a command.
const MAX_OUTPUT_BYTES: u64 = 16 << 20;

#[derive(Deserialize)]
struct Request {
    execute: String,
    #[serde(default)]
    arguments: Arguments,
}

/// The arguments of all commands.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
pub(crate) struct Arguments {
    id: u64,
    time: u64,
    pid: u32,
    signal: String,
    arg: Vec<String>,
    env: Vec<String>,
    input_data: String,
    pub(crate) path: String,
    pub(crate) mode: String,
    pub(crate) handle: u64,
    pub(crate) offset: u64,
    pub(crate) count: u64,
    pub(crate) buf_b64: String,
}

/// A thread that collects one output stream. It returns the bytes, and whether more followed.
type Capture = JoinHandle<(Vec<u8>, bool)>;

pub(crate) struct Agent {
    processes: Arc<Processes>,
    /// The standard output and error of each command whose result the host has not fetched.
    captures: BTreeMap<u32, [Capture; 2]>,
    files: Files,
}

impl Agent {
    pub(crate) fn new(processes: Arc<Processes>) -> Self {
        Self {
            processes,
            captures: BTreeMap::new(),
            files: Files::default(),
        }
    }

    /// Returns `None` for a request that a lost connection has cut short.
    pub(crate) fn respond(&mut self, request: &[u8]) -> Option<Vec<u8>> {
        let Request { execute, arguments } = serde_json::from_slice(request).ok()?;
        let mut line = Vec::new();
        let reply = if execute == "guest-sync-delimited" {
            line.push(DELIMITER);
            json!({ "return": arguments.id, "hearth-init": true })
        } else {
            match self.execute(&execute, arguments) {
                Ok(value) => json!({ "return": value }),
                Err(error) => json!({ "error": { "desc": error.to_string() } }),
            }
        };
        serde_json::to_writer(&mut line, &reply).ok()?;
        line.push(b'\n');
        Some(line)
    }

    fn execute(&mut self, command: &str, arguments: Arguments) -> io::Result<Value> {
        match command {
            "guest-ping" => {}
            "guest-get-osinfo" => return os_info(),
            "guest-get-host-name" => {
                return Ok(json!({ "host-name": nix::unistd::gethostname()?.to_string_lossy() }));
            }
            "guest-fsfreeze-status" => return Ok(json!("thawed")),
            "guest-set-time" => clock_settime(
                ClockId::CLOCK_REALTIME,
                Duration::from_nanos(arguments.time).into(),
            )?,
            "guest-exec" => return self.start_command(arguments),
            "guest-exec-status" => return self.command_status(arguments.pid),
            "hearth-kill" => {
                if self.captures.contains_key(&arguments.pid) {
                    // The group may be gone already.
                    let _ = killpg(Pid::from_raw(arguments.pid.cast_signed()), Signal::SIGKILL);
                }
            }
            "hearth-sync" => nix::unistd::sync(),
            "guest-fsfreeze-freeze" => {
                nix::unistd::sync();
                return Err(io::Error::other(
                    "a container's file systems are flushed, but not frozen",
                ));
            }
            "hearth-signal" => self.processes.signal_main(parse_signal(&arguments.signal)?)?,
            _ => return self.files.execute(command, &arguments, &self.processes.account),
        }
        Ok(json!({}))
    }

    fn start_command(&mut self, arguments: Arguments) -> io::Result<Value> {
        let input = BASE64.decode(&arguments.input_data).map_err(io::Error::other)?;
        let (stdin, mut input_writer) = io::pipe()?;
        let words = [vec![arguments.path], arguments.arg].concat();
        let child = self.processes.spawn(&words, &arguments.env, Stdio::from(stdin))?;
        thread::Builder::new().spawn(move || input_writer.write_all(&input))?;
        self.captures
            .insert(child.pid, [capture(child.stdout)?, capture(child.stderr)?]);
        Ok(json!({ "pid": child.pid }))
    }

    fn command_status(&mut self, pid: u32) -> io::Result<Value> {
        let unknown = || io::Error::other(format!("no command has the process id {pid}"));
        let captures = self.captures.get(&pid).ok_or_else(unknown)?;
        let has_closed_output = captures.iter().all(JoinHandle::is_finished);
        let Some(exit) = self.processes.status(pid).flatten().filter(|_| has_closed_output) else {
            return Ok(json!({ "exited": false }));
        };
        self.processes.forget(pid);
        let mut status = match exit {
            Exit::Code(code) => json!({ "exited": true, "exitcode": code }),
            Exit::Signal(signal) => json!({ "exited": true, "signal": signal }),
        };
        let captures = self.captures.remove(&pid).ok_or_else(unknown)?;
        for (name, capture) in ["out", "err"].into_iter().zip(captures) {
            let (bytes, is_truncated) = capture.join().unwrap_or_default();
            status[format!("{name}-data")] = BASE64.encode(bytes).into();
            status[format!("{name}-truncated")] = is_truncated.into();
        }
        Ok(status)
    }
}

fn capture(mut pipe: PipeReader) -> io::Result<Capture> {
    thread::Builder::new().spawn(move || {
        let mut bytes = Vec::new();
        let _ = (&mut pipe).take(MAX_OUTPUT_BYTES).read_to_end(&mut bytes);
        let dropped_bytes = io::copy(&mut pipe, &mut io::sink()).unwrap_or(0);
        (bytes, dropped_bytes > 0)
    })
}

fn os_info() -> io::Result<Value> {
    let release = std::fs::read_to_string("/etc/os-release").unwrap_or_default();
    let field = |prefix: &str| {
        let value = release.lines().find_map(|line| line.strip_prefix(prefix));
        value.unwrap_or_default().trim_matches('"')
    };
    let kernel = nix::sys::utsname::uname()?;
    Ok(json!({
        "id": field("ID="),
        "pretty-name": field("PRETTY_NAME="),
        "kernel-release": kernel.release().to_string_lossy(),
    }))
}
