//! Finds processes on this host by the port that they listen on or by their command line.

use std::fs;
use std::net::TcpListener;
use std::path::Path;

pub(crate) use monitor_probe::ProcessHandle;

/// Why a port cannot be bound.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum PortHolder {
    #[error("`{name}` (pid {pid})")]
    Process { name: String, pid: u32 },
    #[error("a process of another user")]
    AnotherUser,
    #[error("no process, but binding it fails: {0}")]
    Unusable(String),
}

impl PortHolder {
    /// Returns whether the holder could be the process with this pid. Another user's process cannot be
    /// identified, so it could be any.
    pub(crate) fn could_be_process(&self, process: u32) -> bool {
        match self {
            Self::Process { pid, .. } => *pid == process,
            Self::AnotherUser => true,
            Self::Unusable(_) => false,
        }
    }
}

/// Returns what prevents binding this loopback port, or `None` if the port is free.
pub(crate) fn port_holder(port: u16) -> Option<PortHolder> {
    match TcpListener::bind(("127.0.0.1", port)) {
        Ok(_) => None,
        Err(error) if error.kind() == std::io::ErrorKind::AddrInUse => {
            Some(find_listener(port).unwrap_or(PortHolder::AnotherUser))
        }
        Err(error) => Some(PortHolder::Unusable(error.to_string())),
    }
}

/// Returns the inode of the socket that listens on `port`, according to `table`, which is /proc/net/tcp or
/// /proc/net/tcp6.
fn listener_inode(table: &str, port: u16) -> Option<String> {
    const TCP_LISTEN: &str = "0A";
    let text = fs::read_to_string(table).ok()?;
    text.lines().skip(1).find_map(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let [_, local_address, _, state, _, _, _, _, _, inode, ..] = fields[..] else {
            return None;
        };
        let (_, port_hex) = local_address.rsplit_once(':')?;
        let is_listener = state == TCP_LISTEN && u16::from_str_radix(port_hex, 16) == Ok(port);
        is_listener.then(|| inode.to_owned())
    })
}

/// Finds the process that listens on `port` by searching the open files of all readable processes for the
/// socket's inode.
fn find_listener(port: u16) -> Option<PortHolder> {
    let inode = listener_inode("/proc/net/tcp", port).or_else(|| listener_inode("/proc/net/tcp6", port))?;
    let socket_link = format!("socket:[{inode}]");
    for entry in fs::read_dir("/proc").ok()?.flatten() {
        let Ok(pid) = entry.file_name().to_string_lossy().parse::<u32>() else {
            continue;
        };
        let Ok(files) = fs::read_dir(entry.path().join("fd")) else {
            continue;
        };
        let is_socket =
            |f: fs::DirEntry| fs::read_link(f.path()).is_ok_and(|l| l.to_string_lossy() == socket_link);
        if files.flatten().any(is_socket) {
            let name = fs::read_to_string(entry.path().join("comm")).unwrap_or_default();
            let name = name.trim().to_owned();
            return Some(PortHolder::Process { name, pid });
        }
    }
    None
}

/// Returns the pids of running QEMU, Firecracker and `hearthd` processes whose command line has a path under
/// `dir`. This finds the guests of the agents that keep their state there.
pub(crate) fn processes_using_dir(dir: &Path) -> Vec<u32> {
    // Agents resolve symbolic links before they start a guest.
    let resolved = dir.canonicalize().unwrap_or_else(|_| dir.to_owned());
    let prefixes = [dir, &resolved].map(|path| format!("{}/", path.display()));
    let own_pid = std::process::id();
    let Ok(entries) = fs::read_dir("/proc") else {
        return vec![];
    };
    let uses_dir = |pid: u32| {
        let Ok(command_line) = fs::read(format!("/proc/{pid}/cmdline")) else {
            return false;
        };
        let command_line = String::from_utf8_lossy(&command_line);
        let is_hearth_process = command_line.starts_with("qemu")
            || ["/qemu-", "firecracker", "hearthd"]
                .iter()
                .any(|name| command_line.contains(name));
        is_hearth_process && prefixes.iter().any(|prefix| command_line.contains(prefix))
    };
    let is_running = |pid: u32| ProcessHandle::from_pid(pid).is_some();
    entries
        .flatten()
        .filter_map(|entry| entry.file_name().to_string_lossy().parse::<u32>().ok())
        .filter(|&pid| pid != own_pid && uses_dir(pid) && is_running(pid))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn identifies_the_process_that_holds_a_port() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let holder = port_holder(port).unwrap();
        assert!(
            holder
                .to_string()
                .contains(&format!("pid {}", std::process::id())),
            "{holder}"
        );
        assert!(holder.could_be_process(std::process::id()));
        assert!(!holder.could_be_process(std::process::id() / 10));
        drop(listener);
        assert_eq!(port_holder(port), None);
    }
}
