//! The last step of the first `hearth up`: creates the example VM `hello` and shows its boot as progress.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use hearth_disk::durable;
use hearth_types::{ErrorKind, Name};
use plasmavmc_client::types::{Vm, VmCreate};
use plasmavmc_client::{Console, PlasmaClient};

use super::layout::Layout;
use crate::output::Progress;
use crate::vm_wait::{DEFAULT_WAIT_TIMEOUT, wait_settled};

pub(crate) const NAME: &str = "hello";
/// Time allowed for the login prompt to appear. It is enough for an emulated guest on a loaded host.
const BOOT_TIMEOUT: Duration = Duration::from_secs(180);
/// If the console prints nothing for this long, Enter is sent, because the prompt may have appeared before
/// the connection was opened.
const CONSOLE_IDLE_TIMEOUT: Duration = Duration::from_secs(4);

/// Creates the VM, unless an interrupted earlier run already has, and shows its console up to the login
/// prompt.
pub(crate) async fn run(layout: &Layout, client: &PlasmaClient, project: &Name) -> Result<Vm> {
    let name: Name = NAME.parse().context("the first VM's name")?;
    let image = "tiny";
    let request = VmCreate::new(NAME, image);
    let idempotency_key = None;
    match client.create_vm(project, &request, idempotency_key).await {
        Ok(_) => {}
        Err(error) if error.kind() == Some(ErrorKind::AlreadyExists) => {}
        Err(error) => return Err(error).context("cannot create the VM `hello`"),
    }
    let mut progress = Progress::new();
    progress.tick(format!("starting the first VM, `{NAME}`"));
    let vm = wait_settled(client, project, &name, DEFAULT_WAIT_TIMEOUT, &mut progress).await?;
    let mut console = client
        .console(project, &name)
        .await
        .context("cannot open the console of `hello`")?;
    let result = follow_console(&mut console, &mut progress).await;
    console.close().await;
    result?;
    // Write the marker last, so that the next start repeats an interrupted run.
    mark_done(layout)?;
    Ok(vm)
}

/// Returns whether the example VM has been shown, or skipped on request. Later starts then do not create it
/// again.
pub(crate) fn is_done(layout: &Layout) -> bool {
    marker_path(layout).exists()
}

pub(crate) fn mark_done(layout: &Layout) -> Result<()> {
    durable::write(
        &marker_path(layout),
        b"the first VM was shown or left out\n",
        0o666,
    )
    .context("cannot write to the data directory")
}

fn marker_path(layout: &Layout) -> std::path::PathBuf {
    layout.data.join("first-vm")
}

/// Shows each line of the console as progress until the login prompt appears.
async fn follow_console(console: &mut Console, progress: &mut Progress) -> Result<()> {
    let started = Instant::now();
    let mut line = String::new();
    while started.elapsed() < BOOT_TIMEOUT {
        let Ok(received) = tokio::time::timeout(CONSOLE_IDLE_TIMEOUT, console.recv()).await else {
            console.send("\r").await?;
            continue;
        };
        let Some(bytes) = received? else {
            anyhow::bail!("the console ended before the login prompt")
        };
        for c in String::from_utf8_lossy(&bytes).chars() {
            if c == '\n' {
                flush_line(&mut line, progress);
            } else if !c.is_control() {
                line.push(c);
            }
        }
        // The prompt does not end with a newline, so it is still in the buffer.
        if line.contains("login:") {
            flush_line(&mut line, progress);
            return Ok(());
        }
    }
    anyhow::bail!(
        "no login prompt within {} s; `hearth vm console hello` shows its console",
        BOOT_TIMEOUT.as_secs()
    )
}

fn flush_line(line: &mut String, progress: &mut Progress) {
    if !line.trim().is_empty() {
        progress.show(format!("booting `{NAME}`: {}", line.trim_end()));
    }
    line.clear();
}
