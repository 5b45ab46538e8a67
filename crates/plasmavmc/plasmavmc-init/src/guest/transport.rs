//! The devices through which the host reaches the init: the guest agent's channel, and the ACPI power button.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::libc::{VMADDR_CID_ANY, VMADDR_CID_HOST};
use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags, EpollTimeout};
use nix::sys::socket::{
    AddressFamily, Backlog, SockFlag, SockType, VsockAddr, accept4, bind, getpeername, listen, socket,
};
use plasmavmc_init::AGENT_VSOCK_PORT;

use crate::agent::{Agent, DELIMITER};

const PORT_POLL_INTERVAL: Duration = Duration::from_millis(10);
const VIRTIO_CONSOLE_DEVICE: &str = "0x0003";

/// Lists the entries of a directory in `/sys` whose file `attribute` has the given text.
fn find_devices(directory: &str, attribute: &str, text: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let matches = |entry: &fs::DirEntry| {
        fs::read_to_string(entry.path().join(attribute)).is_ok_and(|value| value.trim() == text)
    };
    entries
        .filter(matches)
        .map(|entry| entry.file_name().into())
        .collect()
}

/// Calls `on_press` in a new thread for every press. Does nothing if the machine has no such button.
pub(crate) fn watch_power_button(on_press: impl Fn() + Send + 'static) {
    // `struct input_event` ends with the type `EV_KEY`, the code `KEY_POWER` and the value 1 for a press.
    const PRESS: [u8; 8] = [1, 0, 116, 0, 1, 0, 0, 0];
    let devices = find_devices("/sys/class/input", "device/name", "Power Button");
    let mut opened = devices
        .iter()
        .map(|name| File::open(Path::new("/dev/input").join(name)));
    let Some(mut button) = opened.find_map(Result::ok) else {
        return;
    };
    std::thread::spawn(move || {
        let mut event = [0; 24];
        while button.read_exact(&mut event).is_ok() {
            if event.ends_with(&PRESS) {
                on_press();
            }
        }
    });
}

/// Serves the host on the virtio serial port if the machine has one, and else on vsock.
pub(crate) fn serve(agent: Agent) -> io::Result<()> {
    if find_devices("/sys/bus/virtio/devices", "device", VIRTIO_CONSOLE_DEVICE).is_empty() {
        serve_vsock(agent)
    } else {
        serve_serial_port(agent)
    }
}

fn serve_serial_port(mut agent: Agent) -> io::Result<()> {
    // The host announces the port and its name after the driver has loaded.
    let port = loop {
        if let Some(name) = find_devices("/sys/class/virtio-ports", "name", "org.qemu.guest_agent.0").first()
        {
            break File::options()
                .read(true)
                .write(true)
                .open(Path::new("/dev").join(name))?;
        }
        std::thread::sleep(PORT_POLL_INTERVAL);
    };
    // Without a connection on the host, a read returns at once. An edge-triggered wait lasts until that changes.
    let changes = Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?;
    changes.add(
        &port,
        EpollEvent::new(EpollFlags::EPOLLIN | EpollFlags::EPOLLET, 0),
    )?;
    loop {
        let _ = serve_connection(&mut agent, &port);
        let _ = changes.wait(&mut [EpollEvent::empty()], EpollTimeout::NONE);
    }
}

#[expect(unsafe_code, reason = "nix returns an accepted socket as a number")]
fn serve_vsock(mut agent: Agent) -> io::Result<()> {
    let listener = socket(
        AddressFamily::Vsock,
        SockType::Stream,
        SockFlag::SOCK_CLOEXEC,
        None,
    )?;
    bind(
        listener.as_raw_fd(),
        &VsockAddr::new(VMADDR_CID_ANY, AGENT_VSOCK_PORT),
    )?;
    listen(&listener, Backlog::MAXCONN)?;
    loop {
        let accepted = accept4(listener.as_raw_fd(), SockFlag::SOCK_CLOEXEC)?;
        // SAFETY: the descriptor is new, so nothing else owns it.
        let connection = File::from(unsafe { OwnedFd::from_raw_fd(accepted) });
        // The agent reads and writes files as root, so the guest's own processes must not reach it.
        if getpeername::<VsockAddr>(accepted).is_ok_and(|peer| peer.cid() == VMADDR_CID_HOST) {
            let _ = serve_connection(&mut agent, &connection);
        }
    }
}

/// Answers one line with one line, until the host disconnects.
fn serve_connection(agent: &mut Agent, mut connection: &File) -> io::Result<()> {
    for line in BufReader::with_capacity(64 << 10, connection).split(b'\n') {
        let line = line?;
        // A delimiter discards what an earlier connection has left unfinished.
        let request = line.rsplit(|byte| *byte == DELIMITER).next().unwrap_or_default();
        if let Some(reply) = agent.respond(request) {
            connection.write_all(&reply)?;
        }
    }
    Ok(())
}
