//! Runs one process of the plan under an init system instead of the supervisor.

use std::fs;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, bail};
use hearth_node::plan::{Plan, PlanEntry};

use super::pidfile;

/// The flag that makes a process leave the supervisor's session. It is removed here, because an init system
/// has already started a new session.
const OWN_SESSION_FLAG: &str = "--own-session";

/// Replaces this process with the plan's process `name`, after writing the pid file that `hearth status` and
/// `hearth down` use. Returns only on failure.
pub(crate) fn exec_process(data_dir: &Path, name: &str) -> Result<()> {
    let mut processes = Plan::prepare(data_dir)?.process;
    let Some(index) = processes.iter().position(|process| process.name == name) else {
        let names: Vec<&str> = processes.iter().map(|process| process.name.as_str()).collect();
        bail!(
            "this node has no process `{name}`; its processes are: {}",
            names.join(", ")
        );
    };
    let PlanEntry { args, program, .. } = processes.swap_remove(index);
    let run_dir = data_dir.join("run");
    fs::create_dir_all(&run_dir).with_context(|| format!("cannot create {}", run_dir.display()))?;
    let pid_file = run_dir.join(format!("{name}.pid"));
    if let Some(running) = pidfile::read(&pid_file) {
        bail!(
            "`{name}` is already running with pid {}; stop the supervised processes with `hearth down`",
            running.pid
        );
    }

    pidfile::write(&pid_file, std::process::id())?;
    let program = match program {
        Some(program) => program,
        None => std::env::current_exe().context("cannot find this program")?,
    };
    let error = Command::new(&program)
        .args(args.iter().filter(|arg| *arg != OWN_SESSION_FLAG))
        .exec();
    Err(error).with_context(|| format!("cannot run {}", program.display()))
}
