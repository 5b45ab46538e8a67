//! Processes of this machine: by pid file, by port, by what they were started with.

use std::fs;
use std::net::TcpListener;
use std::path::Path;

pub(crate) use monitor_probe::Known;

/// Whether somebody listens on this loopback port, and who, as far as we may see.
pub(crate) fn holder_of(port: u16) -> Option<String> {
    match TcpListener::bind(("127.0.0.1", port)) {
        Ok(_) => None,
        Err(error) if error.kind() == std::io::ErrorKind::AddrInUse => {
            Some(listener_name(port).unwrap_or_else(|| "a process of another user".to_owned()))
        }
        Err(error) => Some(format!("no process, but binding it fails: {error}")),
    }
}

/// Program and pid of the listener: from the socket's inode in /proc/net/tcp to an open file.
fn listener_name(port: u16) -> Option<String> {
    let inode = ["/proc/net/tcp", "/proc/net/tcp6"].iter().find_map(|table| {
        let text = fs::read_to_string(table).ok()?;
        text.lines().skip(1).find_map(|line| {
            let fields: Vec<&str> = line.split_whitespace().collect();
            let (_, at) = fields.get(1)?.rsplit_once(':')?;
            let listens = *fields.get(3)? == "0A" && u16::from_str_radix(at, 16).ok()? == port;
            listens.then(|| fields.get(9).map(|i| (*i).to_owned()))?
        })
    })?;
    let wanted = format!("socket:[{inode}]");
    for entry in fs::read_dir("/proc").ok()?.flatten() {
        let Ok(pid) = entry.file_name().to_string_lossy().parse::<u32>() else {
            continue;
        };
        let Ok(files) = fs::read_dir(entry.path().join("fd")) else {
            continue;
        };
        let holds = |f: fs::DirEntry| fs::read_link(f.path()).is_ok_and(|l| l.to_string_lossy() == wanted);
        if files.flatten().any(holds) {
            let name = fs::read_to_string(entry.path().join("comm")).unwrap_or_default();
            return Some(format!("`{}` (pid {pid})", name.trim()));
        }
    }
    None
}

/// Pids of processes whose command line names a file below `folder`: the guests of its agents.
pub(crate) fn that_use(folder: &Path) -> Vec<u32> {
    // Agents resolve symbolic links before they start a guest.
    let resolved = folder.canonicalize().unwrap_or_else(|_| folder.to_owned());
    let needles = [folder, &resolved].map(|path| format!("{}/", path.display()));
    let own = std::process::id();
    let Ok(entries) = fs::read_dir("/proc") else {
        return vec![];
    };
    let pids = entries
        .flatten()
        .filter_map(|e| e.file_name().to_string_lossy().parse::<u32>().ok());
    pids.filter(|pid| *pid != own)
        .filter(|pid| {
            fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|line| {
                let line = String::from_utf8_lossy(&line).into_owned();
                let is_ours = line.starts_with("qemu")
                    || ["/qemu-", "firecracker", "hearthd"]
                        .iter()
                        .any(|name| line.contains(name));
                is_ours && needles.iter().any(|needle| line.contains(needle))
            })
        })
        .filter(|pid| Known::now(*pid).is_some())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_the_holder_of_a_port() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let holder = holder_of(port).unwrap();
        assert!(
            holder.contains(&format!("pid {}", std::process::id())),
            "{holder}"
        );
        drop(listener);
        assert_eq!(holder_of(port), None);
    }
}
