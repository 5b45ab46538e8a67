//! The amount of memory that this process may use, from which caches are sized.

use std::fs;
use std::path::Path;

/// Returns the machine's memory, or the lowest limit of this process's cgroup and its ancestors if that is
/// less. Returns 0 if neither is known.
pub fn usable_memory_bytes() -> u64 {
    let machine_bytes = nix::sys::sysinfo::sysinfo().map_or(0, |info| info.ram_total());
    let memberships = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let limit = cgroup_limit(Path::new("/sys/fs/cgroup"), &memberships);
    limit.map_or(machine_bytes, |limit| limit.min(machine_bytes))
}

/// `memberships` has a line `ID:CONTROLLERS:PATH` per hierarchy. That of cgroup v2 names no controllers.
fn cgroup_limit(mount: &Path, memberships: &str) -> Option<u64> {
    let limits = memberships.lines().filter_map(|line| {
        let (_, rest) = line.split_once(':')?;
        let (controllers, group) = rest.split_once(':')?;
        match controllers {
            "" => lowest_limit(mount, group, "memory.max"),
            "memory" => lowest_limit(&mount.join("memory"), group, "memory.limit_in_bytes"),
            _ => None,
        }
    });
    limits.min()
}

fn lowest_limit(hierarchy: &Path, group: &str, file: &str) -> Option<u64> {
    let groups = Path::new(group.trim_start_matches('/')).ancestors();
    let limits = groups.filter_map(|group| {
        let text = fs::read_to_string(hierarchy.join(group).join(file)).ok()?;
        // A group without a limit says `max`.
        text.trim().parse().ok()
    });
    limits.min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_limit_of_a_group_and_its_ancestors_applies() {
        let mount = tempfile::tempdir().unwrap();
        for (file, limit) in [
            ("a/memory.max", "1000\n"),
            ("a/b/memory.max", "max\n"),
            ("a/b/c/memory.max", "2000\n"),
            ("memory/memory.limit_in_bytes", "500\n"),
        ] {
            let path = mount.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, limit).unwrap();
        }
        assert_eq!(cgroup_limit(mount.path(), "0::/a/b/c\n"), Some(1000));
        assert_eq!(cgroup_limit(mount.path(), "0::/other\n"), None);
        // A container with cgroup v1 sees its own group at the root of the hierarchy.
        assert_eq!(cgroup_limit(mount.path(), "3:cpu:/a\n2:memory:/pod\n"), Some(500));
    }
}
