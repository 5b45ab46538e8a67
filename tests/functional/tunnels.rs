//! Checks VNC access to the guest `web`, and `vm backup` of its disk while the guest keeps writing.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use hearth_tests::{Cmd, Platform};

// Values and message sizes of the RFB protocol, which VNC uses.
const SECURITY_NONE: u8 = 1;
const SHARED_SESSION: u8 = 1;
const FRAMEBUFFER_UPDATE_REQUEST: u8 = 3;
const NOT_INCREMENTAL: u8 = 0;
const VERSION_BYTES: usize = 12;
const SERVER_INIT_BYTES: usize = 24;
const UPDATE_HEADER_BYTES: usize = 16;
const BYTES_PER_PIXEL: usize = 4;
/// The value of each colour channel in VGA's grey text.
const GREY: u8 = 0xa8;

/// Connects as a VNC viewer does (RFC 6143 section 7), and checks that the screen shows text.
pub(crate) fn check_vnc_screen(platform: &Platform) -> Result<()> {
    // The command forwards a free local port to the VM's screen, and prints that port's URL.
    let mut forwarder = platform
        .hearth("vm vnc web --port 0")
        .into_command()
        .stdout(Stdio::piped())
        .spawn()?;
    let mut url = String::new();
    BufReader::new(forwarder.stdout.take().context("no output")?).read_line(&mut url)?;
    let mut viewer = TcpStream::connect(url.trim().trim_start_matches("vnc://"))?;
    viewer.set_read_timeout(Some(Duration::from_secs(60)))?;

    // Sends a message, and reads a response of the given length.
    let mut exchange = |message: &[u8], length: usize| {
        let mut response = vec![0; length];
        viewer.write_all(message)?;
        viewer.read_exact(&mut response).map(|()| response)
    };

    // The server speaks first. The viewer accepts its protocol version by sending it back.
    let version = exchange(&[], VERSION_BYTES)?;
    // The server then lists its security types after their count.
    let security_types = exchange(&version, 2)?;
    ensure!(
        security_types == [1, SECURITY_NONE],
        "the VNC server requires a password"
    );
    let security_result = exchange(&[SECURITY_NONE], 4)?;
    ensure!(security_result == [0; 4], "the security handshake failed");

    // ServerInit ends with the length of the desktop's name. The name follows, and is read only to skip it.
    let server_init = exchange(&[SHARED_SESSION], SERVER_INIT_BYTES)?;
    let name_length = server_init[SERVER_INIT_BYTES - 1];
    exchange(&[], name_length.into())?;

    // Request the top left corner of the screen.
    let origin = [0_u8; 4];
    let width = 640_u16;
    let height = 100_u16;
    let mut request = vec![FRAMEBUFFER_UPDATE_REQUEST, NOT_INCREMENTAL];
    request.extend(origin);
    request.extend(width.to_be_bytes());
    request.extend(height.to_be_bytes());
    let pixel_bytes = usize::from(width) * usize::from(height) * BYTES_PER_PIXEL;
    let framebuffer = exchange(&request, UPDATE_HEADER_BYTES + pixel_bytes)?;
    let grey_bytes = framebuffer.iter().filter(|byte| **byte == GREY).count();
    ensure!(grey_bytes > 100, "the screen shows no grey text");

    forwarder.kill()?;
    forwarder.wait()?;
    Ok(())
}

/// Builds a chain of backups of the running guest `web`, and checks that the chain survives lost files.
pub(crate) fn check_incremental_backups(platform: &Platform, vm_id: &str) -> Result<()> {
    let backup_dir = platform.data().with_file_name("backups");
    // Takes a backup, checks that the command's output contains `message`, and returns the new file's path.
    let back_up_expecting = |message: &str| {
        let output = platform.hearth("vm backup web").arg(&backup_dir).ok()?;
        anyhow::Ok(output.expect_text(&[message])?.stdout.trim().to_owned())
    };

    let full_backup = back_up_expecting("full backup")?;
    back_up_expecting("incremental backup")?;
    // Losing the newest backup must not make the next one incomplete.
    let lost_backup = back_up_expecting("incremental backup")?;
    fs::remove_file(lost_backup)?;

    // Pause the guest, so that its disk can be compared with the last backup.
    platform.hearth("vm pause web --wait").ok()?;
    let last_backup = back_up_expecting("incremental backup")?;
    let full_bytes = fs::metadata(&full_backup)?.len();
    let incremental_bytes = fs::metadata(&last_backup)?.len();
    ensure!(
        incremental_bytes * 4 < full_bytes,
        "{incremental_bytes} of {full_bytes} bytes"
    );

    let node = platform.vm("web")?["node"]
        .as_str()
        .context("no node")?
        .to_owned();
    let disk = platform
        .data()
        .join(format!("agent-{node}/vms/{vm_id}/disk.qcow2"));
    // `-U` opens the disk although QEMU holds its lock.
    let compare_with_disk = |backup: &str| {
        Cmd::new("qemu-img")
            .words("compare -U")
            .arg(backup)
            .arg(&disk)
            .ok()
    };
    compare_with_disk(&last_backup)?;

    // If a retention job removes the oldest file, the next backup must not depend on it.
    fs::remove_file(full_backup)?;
    let new_backup = back_up_expecting("is missing")?;
    compare_with_disk(&new_backup)?;
    platform.hearth("vm resume web --wait").ok()?;

    platform
        .hearth("vm backup web --volume ghost")
        .arg(&backup_dir)
        .expect_failure()?
        .expect_text(&["no volume `ghost`"])
        .map(drop)
}
