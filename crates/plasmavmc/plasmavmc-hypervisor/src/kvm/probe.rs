//! Chooses the guests' accelerator by testing whether KVM works.
//!
//! On a nested host, `/dev/kvm` may open and trivial guests may run even though every real kernel hangs. So
//! `auto` boots a real kernel with a deadline, once per boot of the host, and caches the result. A probe can
//! also fail just because the host is busy booting, so a failed probe is retried with back-off ([`retry`]).

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use hearth_types::Backoff;
use nix::fcntl::{Flock, FlockArg};
use serde::{Deserialize, Serialize};
use tokio::process::{Child, Command};

use super::program::default_program;
use crate::accelerator::{Accelerator, AcceleratorKind, AcceleratorPreference};
use crate::files::write_durably;
use crate::{HypervisorError, host_boot_id};

/// The first line that the tiny image (the minimal Linux guest in `images/tiny`) prints on its serial
/// console.
pub const MARKER: &str = "hearth-tiny: kernel is up";
/// How long the kernel may take to print [`MARKER`]. With a working KVM it takes about a second.
const BOOT_TIMEOUT: Duration = Duration::from_secs(12);
/// How long to wait for another process's probe before probing anyway.
const LOCK_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The delays between failed probes. They grow, because a hanging probe occupies a core for [`BOOT_TIMEOUT`].
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(5 * 60), Duration::from_secs(6 * 3600));
const RESULT_FORMAT: u32 = 1;
const RESULT_FILE: &str = "kvm-verdict.json";

/// The cached result of a KVM probe.
#[derive(Debug, Serialize, Deserialize)]
struct ProbeResult {
    format: u32,
    /// The boot of the host during which the probe ran.
    boot_id: String,
    accelerator: Accelerator,
    /// The number of probes that failed before this one, since the host booted.
    #[serde(default)]
    retries: u32,
}

impl ProbeResult {
    /// Whether this is a failure that is old enough to be retried.
    fn is_retry_due(&self, age: Duration) -> bool {
        self.accelerator.kind == AcceleratorKind::Tcg && age >= RETRY_BACKOFF.delay(self.retries)
    }
}

fn tcg(reason: impl Into<String>) -> Accelerator {
    Accelerator {
        kind: AcceleratorKind::Tcg,
        reason: reason.into(),
    }
}

/// Chooses the accelerator. With [`AcceleratorPreference::Auto`], the probe's result is cached in `cache_dir`
/// until the host reboots, and processes that share the directory probe only once between them.
///
/// `image` is the qcow2 file of the tiny image, whose kernel the probe boots.
///
/// # Errors
/// With [`AcceleratorPreference::Kvm`], fails if `/dev/kvm` cannot be opened. An explicit choice is never
/// silently overridden.
pub async fn decide(
    preference: AcceleratorPreference,
    image: Option<&Path>,
    cache_dir: &Path,
) -> Result<Accelerator, HypervisorError> {
    let kvm_device = File::options().read(true).write(true).open("/dev/kvm");
    match preference {
        AcceleratorPreference::Tcg => Ok(tcg("set in the configuration")),
        AcceleratorPreference::Kvm => {
            kvm_device.map_err(HypervisorError::io("open", "/dev/kvm"))?;
            Ok(Accelerator {
                kind: AcceleratorKind::Kvm,
                reason: "set in the configuration; not probed".to_owned(),
            })
        }
        AcceleratorPreference::Auto => match kvm_device {
            Ok(_) => cached_or_probed(image, cache_dir).await,
            Err(error) => Ok(tcg(format!("/dev/kvm cannot be opened: {error}"))),
        },
    }
}

async fn cached_or_probed(image: Option<&Path>, cache_dir: &Path) -> Result<Accelerator, HypervisorError> {
    fs::create_dir_all(cache_dir).map_err(HypervisorError::io("make", cache_dir))?;
    if let Some(cached) = read_cached_result(cache_dir) {
        return Ok(cached.accelerator);
    }
    let Some(image) = image.filter(|image| image.is_file()) else {
        // This guess is not cached, so that a later start with an image can run a real probe.
        let cpuinfo = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
        return Ok(choose_without_probe(&cpuinfo));
    };
    probe_when_due(image, cache_dir).await
}

/// Chooses without a probe. KVM is trusted on physical hardware, because only nested hosts are known to hang.
fn choose_without_probe(cpuinfo: &str) -> Accelerator {
    // The CPU of a virtual machine has the flag `hypervisor`. A host without a list of flags is not trusted.
    let flags = cpuinfo.lines().find(|line| line.starts_with("flags"));
    let is_physical = flags.is_some_and(|flags| flags.split_whitespace().all(|flag| flag != "hypervisor"));
    if is_physical {
        return Accelerator {
            kind: AcceleratorKind::Kvm,
            reason: "the host is a physical machine; not probed".to_owned(),
        };
    }
    tcg("/dev/kvm exists, but no image is configured to probe it with (`probe_image`)")
}

/// Retries the probe on a host where [`AcceleratorPreference::Auto`] fell back to TCG. Returns the KVM
/// accelerator if KVM works now, and `None` if it still fails or cannot be probed. The call is cheap unless a
/// new probe is due.
pub async fn retry(image: Option<&Path>, cache_dir: &Path) -> Option<Accelerator> {
    // A probe needs access to the device, the cache directory and an image.
    File::options().read(true).write(true).open("/dev/kvm").ok()?;
    fs::create_dir_all(cache_dir).ok()?;
    let image = image.filter(|image| image.is_file())?;

    let accelerator = probe_when_due(image, cache_dir).await.ok()?;
    if accelerator.kind != AcceleratorKind::Kvm {
        return None;
    }
    Some(accelerator)
}

/// Returns the cached result, or probes if there is none or a failure is due for a retry.
async fn probe_when_due(image: &Path, cache_dir: &Path) -> Result<Accelerator, HypervisorError> {
    let _lock = wait_for_lock(cache_dir).await;
    let modified_at = fs::metadata(cache_dir.join(RESULT_FILE)).and_then(|file| file.modified());
    let age = modified_at
        .ok()
        .and_then(|time| time.elapsed().ok())
        .unwrap_or_default();
    let retries = match read_cached_result(cache_dir) {
        Some(cached) if !cached.is_retry_due(age) => return Ok(cached.accelerator),
        Some(last_failure) => last_failure.retries.saturating_add(1),
        None => 0,
    };

    let mut accelerator = try_kvm(image, cache_dir).await?;
    if accelerator.kind == AcceleratorKind::Tcg {
        accelerator.reason += "; the probe is repeated";
        tracing::error!(
            reason = accelerator.reason,
            retries,
            "the KVM probe failed; new guests are emulated and about ten times slower"
        );
    }

    let probe_result = ProbeResult {
        format: RESULT_FORMAT,
        boot_id: host_boot_id(),
        accelerator: accelerator.clone(),
        retries,
    };
    let bytes = serde_json::to_vec_pretty(&probe_result).unwrap_or_default();
    if let Err(error) = write_durably(cache_dir, RESULT_FILE, &bytes) {
        tracing::warn!(%error, "cannot store the result of the KVM probe; the next start repeats it");
    }
    Ok(accelerator)
}

/// Reads the cached result, if it is from the host's current boot.
fn read_cached_result(cache_dir: &Path) -> Option<ProbeResult> {
    let bytes = fs::read(cache_dir.join(RESULT_FILE)).ok()?;
    let probe_result: ProbeResult = serde_json::from_slice(&bytes).ok()?;
    let boot_id = host_boot_id();
    let is_from_this_boot = !boot_id.is_empty() && probe_result.boot_id == boot_id;
    if probe_result.format != RESULT_FORMAT || !is_from_this_boot {
        return None;
    }
    Some(probe_result)
}

/// Waits for the lock that keeps several processes from probing at once. Returns `None` after a timeout or an
/// error. The lock only avoids duplicate work, so the caller then continues without it.
async fn wait_for_lock(cache_dir: &Path) -> Option<Flock<File>> {
    let path: PathBuf = cache_dir.join("kvm-verdict.lock");
    let started = Instant::now();
    while started.elapsed() < LOCK_TIMEOUT {
        let file = File::options()
            .create(true)
            .truncate(false)
            .write(true)
            .open(&path)
            .ok()?;
        if let Ok(lock) = Flock::lock(file, FlockArg::LockExclusiveNonblock) {
            return Some(lock);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    None
}

/// Boots the image read-only under KVM, and waits for the marker on its console.
async fn try_kvm(image: &Path, cache_dir: &Path) -> Result<Accelerator, HypervisorError> {
    let serial_log = cache_dir.join(format!("kvm-try-{}.log", std::process::id()));
    let stderr_path = serial_log.with_extension("err");
    let stderr = File::create(&stderr_path).map_err(HypervisorError::io("make", &stderr_path))?;
    let mut child = spawn_test_guest(image, &serial_log, stderr)?;

    // Wait until the kernel boots, QEMU exits or the time is up.
    let started = Instant::now();
    let accelerator = loop {
        let console = fs::read(&serial_log).unwrap_or_default();
        let has_booted = String::from_utf8_lossy(&console).contains(MARKER);
        if has_booted {
            let ms = started.elapsed().as_millis();
            break Accelerator {
                kind: AcceleratorKind::Kvm,
                reason: format!("a test kernel booted under KVM in {ms} ms"),
            };
        }
        if let Ok(Some(status)) = child.try_wait() {
            let stderr_text = fs::read_to_string(&stderr_path).unwrap_or_default();
            let last_line = stderr_text
                .lines()
                .rfind(|line| !line.trim().is_empty())
                .unwrap_or("no message");
            break tcg(format!(
                "/dev/kvm opens, but QEMU exited under KVM: {last_line} ({status})"
            ));
        }
        if started.elapsed() > BOOT_TIMEOUT {
            let seconds = BOOT_TIMEOUT.as_secs();
            break tcg(format!(
                "/dev/kvm opens, but a test kernel did not boot within {seconds} s"
            ));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    // QEMU may have exited already. Either way, this reaps it.
    let _ = child.kill().await;
    let _ = fs::remove_file(&serial_log);
    let _ = fs::remove_file(&stderr_path);
    Ok(accelerator)
}

fn spawn_test_guest(image: &Path, serial_log: &Path, stderr: File) -> Result<Child, HypervisorError> {
    let drive = serde_json::json!({
        "driver": "qcow2", "node-name": "root", "read-only": true,
        "file": { "driver": "file", "filename": image },
    });
    let child = command_killed_with_parent(default_program())
        .args(["-nodefaults", "-no-user-config"])
        .args(["-display", "none"])
        .args(["-machine", "q35"])
        .args(["-accel", "kvm"])
        .args(["-cpu", "host"])
        .args(["-m", "256"])
        .args(["-sandbox", "on"])
        .args(["-blockdev", &drive.to_string()])
        .args(["-device", "virtio-blk-pci,drive=root,bootindex=0"])
        .arg("-no-reboot")
        .args(["-serial", &format!("file:{}", serial_log.display())])
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(stderr)
        .kill_on_drop(true)
        .spawn();
    child.map_err(|e| HypervisorError::Program {
        program: "qemu-system-x86_64",
        message: format!("cannot start it ({e}); is the package qemu-system-x86 installed?"),
    })
}

/// Returns a command whose process is killed when its parent dies. A hanging probe occupies a core, so it
/// must not outlive a killed agent.
#[expect(unsafe_code, reason = "a hook between fork and exec")]
fn command_killed_with_parent(program: &str) -> Command {
    let mut command = Command::new(program);
    let hook = || Ok(nix::sys::prctl::set_pdeathsig(nix::sys::signal::Signal::SIGKILL)?);
    // SAFETY: the hook makes one system call. It takes no lock and does not allocate.
    unsafe { command.pre_exec(hook) };
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn cached_result_is_valid_only_for_the_current_host_boot() {
        let dir = tempfile::tempdir().unwrap();
        let kvm = Accelerator {
            kind: AcceleratorKind::Kvm,
            reason: "tried".to_owned(),
        };
        for (boot_id, expected) in [(host_boot_id(), Some(kvm.clone())), ("another".to_owned(), None)] {
            let probe_result = ProbeResult {
                format: 1,
                boot_id,
                accelerator: kvm.clone(),
                retries: 0,
            };
            fs::write(
                dir.path().join(RESULT_FILE),
                serde_json::to_vec(&probe_result).unwrap(),
            )
            .unwrap();
            assert_eq!(
                read_cached_result(dir.path()).map(|cached| cached.accelerator),
                expected
            );
        }
    }

    #[tokio::test]
    async fn a_failed_probe_is_repeated_with_back_off() {
        let version = Command::new("qemu-system-x86_64").arg("--version").output().await;
        if version.is_err() {
            return test_env::skip("qemu-system-x86_64 is not installed");
        }
        let dir = tempfile::tempdir().unwrap();
        // QEMU exits at once without its image, whether or not the host has KVM.
        let missing = dir.path().join("missing.qcow2");
        let mut retries = Vec::new();
        // Before each call, backdate the cached result, if there is any. The first retry is due when the
        // result is 5 minutes old. It writes a new result, whose retry is due at an age of 10 minutes.
        for age_min in [0, 4, 6, 6, 11] {
            if let Ok(file) = File::open(dir.path().join(RESULT_FILE)) {
                file.set_modified(std::time::SystemTime::now() - Duration::from_secs(age_min * 60))
                    .unwrap();
            }
            let accelerator = probe_when_due(&missing, dir.path()).await.unwrap();
            assert!(accelerator.reason.contains("QEMU exited"), "{accelerator:?}");
            retries.push(read_cached_result(dir.path()).unwrap().retries);
        }
        assert_eq!(retries, [0, 0, 1, 1, 2]);
    }

    #[test]
    fn without_an_image_only_a_physical_host_gets_kvm() {
        let kind = |cpuinfo| choose_without_probe(cpuinfo).kind;
        assert_eq!(kind("processor : 0\nflags : fpu vmx\n"), AcceleratorKind::Kvm);
        assert_eq!(kind("flags : fpu vmx hypervisor\n"), AcceleratorKind::Tcg);
        assert_eq!(kind(""), AcceleratorKind::Tcg);
    }

    #[tokio::test]
    async fn choosing_tcg_skips_the_probe() {
        let dir = tempfile::tempdir().unwrap();
        let accelerator = decide(AcceleratorPreference::Tcg, None, dir.path())
            .await
            .unwrap();
        assert_eq!(accelerator, tcg("set in the configuration"));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
