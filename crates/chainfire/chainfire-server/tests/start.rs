//! Startup failures and their error messages, the resource use of an idle member, and a full disk.

use std::{
    net::TcpListener,
    path::{Path, PathBuf},
    time::Duration,
};

use crate::common::{Cluster, eventually};
use chainfire_client::Error;

/// Truncates the first file under `dir` whose name ends in `suffix`, and returns its path.
fn truncate_first_file(dir: &Path, suffix: &str) -> PathBuf {
    let mut files = Vec::new();
    let mut pending_dirs = vec![dir.to_owned()];
    while let Some(current_dir) = pending_dirs.pop() {
        for entry in std::fs::read_dir(current_dir).unwrap() {
            let entry = entry.unwrap();
            if entry.file_type().unwrap().is_dir() {
                pending_dirs.push(entry.path());
            } else if entry.file_name().to_string_lossy().ends_with(suffix) {
                files.push(entry.path());
            }
        }
    }
    files.sort();
    let file = files
        .first()
        .unwrap_or_else(|| panic!("no file {suffix} in {}", dir.display()))
        .clone();
    // Keep the first few records, and lose later ones that were already synced.
    std::fs::File::options()
        .write(true)
        .open(&file)
        .unwrap()
        .set_len(2048)
        .unwrap();
    file
}

/// Starts the first member, expects it to exit with a failure, and returns its output.
#[track_caller]
fn output_of_failed_start(cluster: &Cluster) -> String {
    let (code, output) = cluster.members[0].run_to_exit();
    assert!(code != Some(0), "{output}");
    output
}

#[tokio::test(flavor = "multi_thread")]
async fn startup_errors_explain_a_used_port_bad_config_and_damaged_log() {
    let mut cluster = Cluster::start(1).await;
    let root = cluster.client("operator/root");
    // These writes make the Raft log long enough to be truncated below.
    for n in 0..100 {
        root.put(format!("k/{n}"), "x".repeat(100)).await.unwrap();
    }
    let conf = cluster.members[0].dir.join("conf.toml");
    let valid_config = std::fs::read_to_string(&conf).unwrap();

    // The member is still running, so a second process finds its port in use.
    let output = output_of_failed_start(&cluster);
    assert!(output.contains("cannot listen on 127.0.0.1"), "{output}");
    cluster.members[0].kill();

    // The configuration names a member that is not in the list, and then has an unknown key.
    let with_wrong_name = valid_config.replace("member = \"m0\"", "member = \"nobody\"");
    std::fs::write(&conf, with_wrong_name).unwrap();
    let output = output_of_failed_start(&cluster);
    assert!(
        output.contains("`nobody` is not listed in [[chainfire.members]]"),
        "{output}"
    );
    let with_unknown_key = valid_config.replace("[chainfire]", "[chainfire]\nunknown = 1");
    std::fs::write(&conf, with_unknown_key).unwrap();
    let output = output_of_failed_start(&cluster);
    assert!(output.contains("unknown"), "{output}");
    std::fs::write(&conf, valid_config).unwrap();

    // The Raft log is damaged.
    truncate_first_file(&cluster.members[0].dir.join("data/raft"), ".raftlog");
    let output = output_of_failed_start(&cluster);
    assert!(
        output.contains("data/raft") && output.contains("damaged"),
        "{output}"
    );
    // A second start must fail too: the first must not have "repaired" the log by discarding records.
    let output = output_of_failed_start(&cluster);
    assert!(output.contains("damaged"), "{output}");
}

#[tokio::test(flavor = "multi_thread")]
async fn port_in_use_leaves_no_partial_data_directory() {
    let mut cluster = Cluster::start(1).await;
    cluster.members[0].kill();
    let data = cluster.members[0].dir.join("data");
    std::fs::remove_dir_all(&data).unwrap();
    let _listener = TcpListener::bind(&cluster.members[0].peer).unwrap();
    let output = output_of_failed_start(&cluster);
    assert!(output.contains("cannot listen"), "{output}");
    assert!(
        !data.join("raft").exists(),
        "the Raft directory must not be created"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn member_without_cluster_state_refuses_requests() {
    let mut cluster = Cluster::start(2).await;
    // One member restarts empty while the other stays down, so it cannot get the cluster's state.
    cluster.members.iter_mut().for_each(|member| member.kill());
    std::fs::remove_dir_all(cluster.members[0].dir.join("data")).unwrap();
    cluster.members[0].start();
    let url = format!("http://{}", cluster.members[0].client);
    // The command is split at spaces and run without a shell, so its arguments need no quotes.
    let run = |command: String| {
        let mut words = command.split(' ');
        std::process::Command::new(words.next().unwrap())
            .args(words)
            .env("no_proxy", "*")
            .output()
            .unwrap()
    };
    eventually("the member is live", async || {
        run(format!("curl -sf {url}/livez")).status.success()
    })
    .await;

    // Even requests that need no quorum are refused, because the answer would come from an empty state.
    for call in [
        r#"v3/kv/range -d {"key":"aw==","serializable":true}"#,
        "v3/maintenance/snapshot -d {}",
        "v3/cluster/member/list -d {}",
        "health?serializable=true",
    ] {
        let status = run(format!("curl -s -o /dev/null -w %{{http_code}} {url}/{call}")).stdout;
        assert_eq!(String::from_utf8_lossy(&status), "503", "{call}");
    }
    let serializable_get = run(format!("etcdctl --endpoints {url} get k --consistency s"));
    assert!(!serializable_get.status.success());
}

struct ResourceUsage {
    cpu_ticks: u64,
    rss_kib: u64,
}

fn resource_usage(pid: u32) -> ResourceUsage {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap();
    // The fields are counted from the one after the command name; see proc_pid_stat(5).
    let fields: Vec<&str> = stat.rsplit(')').next().unwrap().split_whitespace().collect();
    let user_ticks: u64 = fields[11].parse().unwrap();
    let system_ticks: u64 = fields[12].parse().unwrap();

    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let rss = status
        .lines()
        .find_map(|line| line.strip_prefix("VmRSS:"))
        .unwrap();
    ResourceUsage {
        cpu_ticks: user_ticks + system_ticks,
        rss_kib: rss.split_whitespace().next().unwrap().parse().unwrap(),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_member_uses_little_memory_and_cpu() {
    let cluster = Cluster::start(3).await;
    // Measure only after the members have settled.
    tokio::time::sleep(Duration::from_secs(2)).await;
    let usage_before: Vec<ResourceUsage> = cluster
        .members
        .iter()
        .map(|member| resource_usage(member.pid()))
        .collect();
    let seconds = 10;
    tokio::time::sleep(Duration::from_secs(seconds)).await;
    for (member, before) in cluster.members.iter().zip(usage_before) {
        let ResourceUsage { cpu_ticks, rss_kib } = resource_usage(member.pid());
        // A second has 100 ticks, so ticks per second are a percentage.
        let percent = (cpu_ticks - before.cpu_ticks) as f64 / seconds as f64;
        println!(
            "{}: {:.1} MiB, {percent:.1} % of a core (unoptimised build)",
            member.name,
            rss_kib as f64 / 1024.0
        );
        assert!(rss_kib < 60 * 1024, "{} uses {rss_kib} KiB", member.name);
        // This limit is for an unoptimised build. The limit for a release build is 1 %.
        assert!(percent < 4.0, "{} uses {percent} % of a core", member.name);
    }
}

/// Unmounts a small tmpfs when dropped.
struct TmpfsGuard(PathBuf);

impl Drop for TmpfsGuard {
    fn drop(&mut self) {
        let _ = nix::mount::umount2(&self.0, nix::mount::MntFlags::MNT_DETACH);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_disk_that_fills_up_refuses_writes_and_recovers() {
    // Restart the member with its data directory on a small tmpfs.
    let mut cluster = Cluster::start(1).await;
    cluster.members[0].kill();
    let data = cluster.members[0].dir.join("data");
    std::fs::remove_dir_all(&data).unwrap();
    std::fs::create_dir(&data).unwrap();
    let options = Some("size=192m");
    if nix::mount::mount(
        Some("tmpfs"),
        &data,
        Some("tmpfs"),
        nix::mount::MsFlags::empty(),
        options,
    )
    .is_err()
    {
        test_env::unsupported("only root may mount the small disk of this test");
        return;
    }
    let _disk = TmpfsGuard(data.clone());
    cluster.members[0].start();
    cluster.ready().await;
    let root = cluster.client("operator/root");
    root.put("k", "before").await.unwrap();

    // Leave 32 MiB free, which is below the member's threshold for a full disk.
    let filler = data.join("filler");
    let stat = nix::sys::statvfs::statvfs(&data).unwrap();
    let free = stat.blocks_available() * stat.fragment_size();
    std::fs::write(&filler, vec![1; usize::try_from(free - (32 << 20)).unwrap()]).unwrap();
    let no_space_message = "etcdserver: mvcc: database space exceeded";
    eventually("writes are refused", async || {
        let outcome = root.put("k", "x").await;
        matches!(outcome, Err(Error::Etcd { message, .. }) if message == no_space_message)
    })
    .await;

    // Reads and deletes still work, and the member's status reports the alarm.
    assert!(root.get("k").await.unwrap().is_some(), "reads must still succeed");
    root.delete("k").await.unwrap();
    let statuses = root.status().await;
    let (_, status) = &statuses[0];
    let errors = &status.as_ref().unwrap().errors;
    assert!(errors.iter().any(|error| error.contains("NOSPACE")));

    // Freeing the space is enough; the member needs no restart.
    std::fs::remove_file(&filler).unwrap();
    eventually("writes are accepted again", async || {
        root.put("k", "after").await.is_ok()
    })
    .await;
    cluster.members[0].kill();
}
