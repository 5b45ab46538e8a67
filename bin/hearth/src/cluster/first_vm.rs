//! The last step of the first `hearth up`: creates the example VM `hello` and shows its console while it
//! boots.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use hearth_disk::durable;
use hearth_types::{ErrorKind, Name};
use plasmavmc_client::types::{Vm, VmCreate};
use plasmavmc_client::{Console, PlasmaClient};

use super::layout::Layout;
use crate::output::{Progress, note};
use crate::vm_wait::{WAIT_LIMIT, wait_settled};

pub(crate) const NAME: &str = "hello";
/// Time allowed for the login prompt to appear. It is enough for an emulated guest on a loaded host.
const BOOT_LIMIT: Duration = Duration::from_secs(180);
/// If the console prints nothing for this long, Enter is sent, because the prompt may have appeared before
/// the connection was opened.
const SILENCE: Duration = Duration::from_secs(4);

/// Creates the VM, unless an interrupted earlier run already has, and shows its console up to the login
/// prompt.
pub(crate) async fn run(layout: &Layout, client: &PlasmaClient, project: &Name) -> Result<Vm> {
    let name: Name = NAME.parse().context("the first VM's name")?;
    let request = VmCreate::new(NAME, "tiny");
    match client.create_vm(project, &request, None).await {
        Ok(_) => {}
        Err(error) if error.kind() == Some(ErrorKind::AlreadyExists) => {}
        Err(error) => return Err(error).context("cannot create the VM `hello`"),
    }
    let mut progress = Progress::new();
    let vm = wait_settled(client, project, &name, WAIT_LIMIT, &mut progress).await?;
    drop(progress);
    let mut console = client
        .console(project, &name)
        .await
        .context("cannot open the console of `hello`")?;
    note(format!("the console of `{NAME}`:"));
    let followed = follow(&mut console).await;
    console.close().await;
    followed?;
    // Write the marker last, so that the next start repeats an interrupted run.
    note_decided(layout)?;
    Ok(vm)
}

/// Returns whether the example VM has been shown, or skipped on request. Later starts then do not create it
/// again.
pub(crate) fn is_decided(layout: &Layout) -> bool {
    marker(layout).exists()
}

pub(crate) fn note_decided(layout: &Layout) -> Result<()> {
    durable::write(&marker(layout), b"the first VM was shown or left out\n", 0o666)
        .context("cannot write to the data directory")
}

fn marker(layout: &Layout) -> std::path::PathBuf {
    layout.data.join("first-vm")
}

/// Prints the console output line by line until the login prompt appears.
async fn follow(console: &mut Console) -> Result<()> {
    let begin = Instant::now();
    let mut line = String::new();
    while begin.elapsed() < BOOT_LIMIT {
        match tokio::time::timeout(SILENCE, console.recv()).await {
            Err(_) => console.send("\r").await?,
            Ok(bytes) => {
                let Some(bytes) = bytes? else {
                    anyhow::bail!("the console ended before the login prompt")
                };
                for c in String::from_utf8_lossy(&bytes).chars() {
                    match c {
                        '\n' => show(&mut line),
                        c if !c.is_control() => line.push(c),
                        _ => {}
                    }
                }
                if line.contains("login:") {
                    show(&mut line);
                    return Ok(());
                }
            }
        }
    }
    anyhow::bail!(
        "no login prompt within {} s; `hearth vm console hello` shows its console",
        BOOT_LIMIT.as_secs()
    )
}

fn show(line: &mut String) {
    if !line.trim().is_empty() {
        note(format!("  | {}", line.trim_end()));
    }
    line.clear();
}
