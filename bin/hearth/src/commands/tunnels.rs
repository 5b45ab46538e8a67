//! A VM's screen, and backups of its disks.

use std::fs::{self, File};
use std::io::Write;
use std::net::Ipv4Addr;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use anyhow::{Context as _, Result};
use hearth_types::Name;
use plasmavmc_client::{Console, PlasmaClient};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use crate::output::{bytes, note, print};

/// Where a qcow2 file says at which offset the name of its backing file stands; 0: it has none.
const BACKING_OFFSET_AT: u64 = 8;

/// One viewer: everybody on this computer can reach the port, so it is open no longer than it must be.
pub(super) async fn vnc(client: &PlasmaClient, project: &Name, vm: &Name, port: u16) -> Result<()> {
    let mut screen = client.vnc(project, vm).await?;
    let greeting = screen.recv().await?.context("the screen was closed")?;
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port))
        .await
        .with_context(|| format!("cannot listen on port {port}; --port names another"))?;
    print(&format!("vnc://{}", listener.local_addr()?))?;
    let (mut viewer, _) = listener.accept().await?;
    drop(listener);
    viewer.set_nodelay(true)?;
    viewer.write_all(&greeting).await?;
    let mut typed = [0; 4096];
    loop {
        tokio::select! {
            shown = screen.recv() => match shown? {
                Some(shown) => viewer.write_all(&shown).await?,
                None => return Ok(()),
            },
            read = viewer.read(&mut typed) => match read {
                Ok(read @ 1..) => screen.send(typed[..read].to_vec()).await?,
                _ => return Ok(()),
            },
        }
    }
}

/// Files are called `VM[.VOLUME].TIME.qcow2`, so that they sort by age.
pub(super) async fn backup(
    client: &PlasmaClient,
    project: &Name,
    vm: &Name,
    volume: Option<&Name>,
    folder: &Path,
    full: bool,
) -> Result<()> {
    fs::create_dir_all(folder).with_context(|| format!("cannot make the folder `{}`", folder.display()))?;
    let disk = volume.map_or_else(|| vm.to_string(), |volume| format!("{vm}.{volume}"));
    let is_earlier = |name: &String| {
        name.strip_suffix(".qcow2")
            .and_then(|stem| stem.rsplit_once('.'))
            .is_some_and(|(of, _)| of == disk)
    };
    let names = fs::read_dir(folder)?.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
    let since = names
        .filter(is_earlier)
        .max()
        .filter(|_| !full)
        .unwrap_or_default();
    let now = time::OffsetDateTime::now_utc();
    let (hour, minute, second, micro) = now.to_hms_micro();
    let name = format!(
        "{disk}.{}T{hour:02}{minute:02}{second:02}-{micro:06}.qcow2",
        now.date()
    );

    let stream = client.backup(project, vm, volume, &name, &since).await?;
    let (path, part) = (folder.join(&name), folder.join(format!("{name}.part")));
    let received = receive(stream, &part)
        .await
        .inspect_err(|_| drop(fs::remove_file(&part)));
    let file = received.with_context(|| format!("no backup of `{disk}` was made"))?;
    fs::rename(&part, &path)?;
    File::open(folder)?.sync_all()?;
    let mut backing = [0; 8];
    file.read_exact_at(&mut backing, BACKING_OFFSET_AT)?;
    let size = bytes(file.metadata()?.len());
    note(if backing == [0; 8] {
        format!("{size}: everything")
    } else {
        format!("{size}: the changes since {since}, which it needs")
    });
    print(&path.display().to_string())
}

async fn receive(mut stream: Console, part: &Path) -> Result<File> {
    let mut file = File::options()
        .read(true)
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(part)?;
    let mut next = async || stream.recv().await?.context("it was cut off");
    let mut left = u64::from_be_bytes(next().await?.as_ref().try_into()?);
    while left > 0 {
        let piece = next().await?;
        left = left
            .checked_sub(piece.len() as u64)
            .context("more came than was announced")?;
        file.write_all(&piece)?;
    }
    file.sync_all()?;
    Ok(file)
}
