//! Determines whether a plain-text loopback client is the cluster's owner or another user of the host.
//!
//! The owner is root, the user that runs the server, or the user that owns its data directory.

use std::fs;
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use tokio::net::TcpStream;

use super::LoopbackUser;
use super::socket_owner::{self, SocketOwner};

const DEFAULT_OVERFLOW_UID: u32 = 65_534;
/// The fields of a `uid_map` that maps every user to itself, as outside a user namespace.
const COMPLETE_UID_MAP: [&str; 3] = ["0", "0", "4294967295"];

/// Identifies the client of a connection that was just accepted.
pub(super) async fn identify(stream: &TcpStream, data_dir: PathBuf) -> LoopbackUser {
    match is_owners_connection(stream, data_dir).await {
        Ok(true) => LoopbackUser::Owner,
        Ok(false) => LoopbackUser::Other,
        Err(error) if error.kind() == io::ErrorKind::NotConnected => LoopbackUser::Other,
        Err(error) => {
            tracing::warn!(%error, "cannot identify a loopback client; it does not get the owner's access");
            LoopbackUser::Other
        }
    }
}

async fn is_owners_connection(stream: &TcpStream, data_dir: PathBuf) -> io::Result<bool> {
    let client = stream.peer_addr()?;
    let server = stream.local_addr()?;
    let lookup = tokio::task::spawn_blocking(move || is_owner(client, server, &data_dir));
    let found_owner = lookup.await??;
    // Check that the connection is still open. After a reset the client's port is free again, so the socket
    // that was found could belong to a newer connection.
    Ok(found_owner && stream.peer_addr().is_ok())
}

fn is_owner(client: SocketAddr, server: SocketAddr, data_dir: &Path) -> io::Result<bool> {
    let Some(socket) = socket_owner::find(client, server)? else {
        return Ok(false);
    };
    is_owners_socket(socket, data_dir)
}

fn is_owners_socket(socket: SocketOwner, data_dir: &Path) -> io::Result<bool> {
    let is_privileged = socket.uid == 0
        || socket.uid == nix::unistd::geteuid().as_raw()
        || fs::metadata(data_dir).is_ok_and(|dir| dir.uid() == socket.uid);
    if !is_privileged || is_unmapped(socket.uid)? {
        return Ok(false);
    }
    Ok(!may_belong_to_guest(socket)?)
}

/// Returns whether `uid` may stand for an unmapped user. In a user namespace, all users without a mapping
/// appear as the same overflow uid.
fn is_unmapped(uid: u32) -> io::Result<bool> {
    let overflow_uid = match fs::read_to_string("/proc/sys/kernel/overflowuid") {
        Ok(text) => text.trim().parse().ok(),
        Err(_) => Some(DEFAULT_OVERFLOW_UID),
    };
    if overflow_uid != Some(uid) {
        return Ok(false);
    }
    let map = fs::read_to_string("/proc/self/uid_map")?;
    let maps_every_user = map.split_ascii_whitespace().eq(COMPLETE_UID_MAP);
    Ok(!maps_every_user)
}

/// Returns whether `socket` may have been opened on behalf of a guest.
///
/// On an unrestricted user-mode network, QEMU is a *relay*: it opens the guest's connections, including those
/// to loopback, and it runs as the owner. While a relay exists, a socket counts as the owner's only if
/// another process is found to hold it. Searching QEMU's descriptors instead would miss a socket that QEMU
/// has just closed.
fn may_belong_to_guest(socket: SocketOwner) -> io::Result<bool> {
    let mut processes = Vec::new();
    for entry in fs::read_dir("/proc")? {
        let entry = entry?;
        let is_process = entry
            .file_name()
            .to_str()
            .is_some_and(|name| name.parse::<u32>().is_ok());
        if is_process {
            processes.push(entry.path());
        }
    }
    let (relays, others): (Vec<_>, Vec<_>) = processes
        .iter()
        .partition(|process| is_guest_relay(process, socket.uid));
    if relays.is_empty() {
        return Ok(false);
    }
    // Search the newest processes first, because the client has usually just started.
    let is_held_by_other = others.iter().rev().any(|process| holds_socket(process, socket));
    Ok(!is_held_by_other)
}

/// Returns whether `process` is a live QEMU of user `uid` that may open connections for its guest.
fn is_guest_relay(process: &Path, uid: u32) -> bool {
    let read = |file: &str| fs::read(process.join(file)).unwrap_or_default();
    if !read("comm").starts_with(b"qemu") {
        return false;
    }
    let status = read("status");
    let status = String::from_utf8_lossy(&status);
    let is_same_user = status_field(&status, "Uid:") == Some(uid.to_string().as_str());
    let is_zombie = status_field(&status, "State:") == Some("Z");
    // The state is that of the main thread. The last thread to exit closes the sockets.
    let has_exited = is_zombie && status_field(&status, "Threads:") == Some("1");
    if !is_same_user || has_exited {
        return false;
    }
    let arguments = read("cmdline");
    // An exiting process loses its command line before it closes its sockets, so an empty one counts as a
    // relay.
    arguments.is_empty()
        || String::from_utf8_lossy(&arguments)
            .split('\0')
            .any(is_unrestricted_netdev)
}

/// Returns the first word after `label` in the text of `/proc/PID/status`.
fn status_field<'a>(status: &'a str, label: &str) -> Option<&'a str> {
    let value = status.lines().find_map(|line| line.strip_prefix(label))?;
    value.split_whitespace().next()
}

/// Whether a QEMU argument describes a user-mode network from which the guest may open connections.
fn is_unrestricted_netdev(argument: &str) -> bool {
    argument.starts_with("user,") && argument.split(',').any(|option| option == "restrict=off")
}

fn holds_socket(process: &Path, socket: SocketOwner) -> bool {
    let target = PathBuf::from(format!("socket:[{}]", socket.inode));
    let Ok(descriptors) = fs::read_dir(process.join("fd")) else {
        return false;
    };
    descriptors
        .flatten()
        .any(|descriptor| fs::read_link(descriptor.path()).is_ok_and(|link| link == target))
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};
    use std::process::{Command, Stdio};

    use super::*;

    fn next_client_is_owner(listener: &TcpListener) -> bool {
        let (accepted, client) = listener.accept().unwrap();
        is_owner(client, accepted.local_addr().unwrap(), Path::new("/nonexistent")).unwrap()
    }

    #[test]
    fn a_connection_from_a_qemu_with_an_open_user_network_is_not_the_owners() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        // A socket character device makes QEMU open a connection just as a guest would, without running a
        // guest.
        let qemu = Command::new("qemu-system-x86_64")
            .args(["-M", "none", "-nodefaults", "-display", "none"])
            .args(["-netdev", "user,id=net0,restrict=off", "-chardev"])
            .arg(format!("socket,id=c,host=127.0.0.1,port={}", address.port()))
            .stdin(Stdio::null())
            .spawn();
        let Ok(mut qemu) = qemu else {
            return test_env::skip("QEMU is not installed (apt install qemu-system-x86)");
        };
        let is_qemu_owner = next_client_is_owner(&listener);
        let _test_connection = TcpStream::connect(address).unwrap();
        let is_test_process_owner = next_client_is_owner(&listener);
        qemu.kill().unwrap();
        qemu.wait().unwrap();
        assert!(!is_qemu_owner);
        assert!(is_test_process_owner);
    }

    #[test]
    fn another_users_socket_is_not_the_owners() {
        let directory = tempfile::tempdir().unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let client = TcpStream::connect(address).unwrap();
        let own_socket = socket_owner::find(client.local_addr().unwrap(), address)
            .unwrap()
            .unwrap();
        let foreign_socket = SocketOwner {
            uid: own_socket.uid + 1,
            ..own_socket
        };
        for data_dir in [directory.path().to_owned(), directory.path().join("missing")] {
            assert!(is_owners_socket(own_socket, &data_dir).unwrap());
            assert!(!is_owners_socket(foreign_socket, &data_dir).unwrap());
        }
    }

    #[test]
    fn live_qemu_of_the_user_is_a_relay_unless_its_network_is_restricted() {
        const UNRESTRICTED_CMDLINE: &str = "qemu\0-netdev\0user,id=net0,restrict=off\0";
        let process = tempfile::tempdir().unwrap();
        for (name, state, uid, arguments, is_relay) in [
            ("qemu-system-x86", "S", 1000, UNRESTRICTED_CMDLINE, true),
            // An exiting QEMU has no command line, but may still have sockets.
            ("qemu-system-x86", "S", 1000, "", true),
            ("qemu-system-x86", "S", 1000, "user,id=net0,restrict=on", false),
            ("qemu-system-x86", "S", 1001, UNRESTRICTED_CMDLINE, false),
            // A zombie has closed its sockets, unless it has other threads left.
            ("qemu-system-x86", "Z\nThreads:\t1", 1000, "", false),
            ("qemu-system-x86", "Z\nThreads:\t3", 1000, "", true),
            ("curl", "S", 1000, UNRESTRICTED_CMDLINE, false),
        ] {
            let status = format!("State:\t{state}\nUid:\t{uid}\t{uid}\n");
            fs::write(process.path().join("comm"), name).unwrap();
            fs::write(process.path().join("status"), &status).unwrap();
            fs::write(process.path().join("cmdline"), arguments).unwrap();
            assert_eq!(
                is_guest_relay(process.path(), 1000),
                is_relay,
                "{name} {status:?} {arguments:?}"
            );
        }
    }
}
