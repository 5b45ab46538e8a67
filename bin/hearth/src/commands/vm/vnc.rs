//! `hearth vm vnc`: forwards a local port to a VM's VNC server.

use std::net::Ipv4Addr;

use anyhow::{Context as _, Result};
use hearth_types::Name;
use plasmavmc_client::PlasmaClient;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use crate::output::print;

/// Serves a single viewer. Every user of this computer can reach the port, so it is closed as soon as that
/// viewer has connected.
pub(super) async fn forward(client: &PlasmaClient, project: &Name, vm: &Name, port: u16) -> Result<()> {
    let mut screen = client.vnc(project, vm).await?;
    let greeting = screen.recv().await?.context("the VNC connection was closed")?;
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port))
        .await
        .with_context(|| format!("cannot listen on port {port}; choose another with --port"))?;
    print(&format!("vnc://{}", listener.local_addr()?))?;
    let (mut viewer, _) = listener.accept().await?;
    drop(listener);
    viewer.set_nodelay(true)?;
    viewer.write_all(&greeting).await?;
    let mut buffer = [0; 4096];
    loop {
        tokio::select! {
            received = screen.recv() => match received? {
                Some(received) => viewer.write_all(&received).await?,
                None => return Ok(()),
            },
            read = viewer.read(&mut buffer) => match read {
                Ok(read @ 1..) => screen.send(buffer[..read].to_vec()).await?,
                _ => return Ok(()),
            },
        }
    }
}
