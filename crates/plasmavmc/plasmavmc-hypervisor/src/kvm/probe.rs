//! Chooses the guests' accelerator by testing whether KVM works.
//!
//! On a nested host, `/dev/kvm` may open and trivial guests may run even though every real kernel hangs. So
//! `auto` boots a real kernel with a deadline, once per boot of the host, and caches the result. A probe can
//! also fail just because the host is busy booting, so a failed probe is retried with back-off ([`retry`]).

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use nix::fcntl::{Flock, FlockArg};
use serde::{Deserialize, Serialize};
use tokio::process::Command;

use crate::intent::write_durably;
use crate::{HypervisorError, host_boot_id};

/// The first line that the tiny image prints on its serial console.
pub const MARKER: &str = "hearth-tiny: kernel is up";
/// How long the kernel may take to print [`MARKER`]. With a working KVM it takes about a second.
const DEADLINE: Duration = Duration::from_secs(12);
/// How long to wait for another process's probe before probing anyway.
const LOCK_LIMIT: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(50);
/// The delay after the first failure. It doubles with each further failure, because a hanging probe occupies
/// a core for [`DEADLINE`].
const FIRST_RETRY: Duration = Duration::from_secs(5 * 60);
const MAX_RETRY: Duration = Duration::from_secs(6 * 3600);
const VERDICT: &str = "kvm-verdict.json";

/// The accelerator that the operator has configured.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Preference {
    /// KVM if the probe succeeds, and TCG otherwise.
    #[default]
    Auto,
    /// Always KVM, without a probe.
    Kvm,
    /// Always TCG.
    Tcg,
}

/// The accelerator that guests run on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AcceleratorKind {
    /// Hardware virtualisation.
    Kvm,
    /// QEMU's emulator. It runs on any host, at about a tenth of the speed.
    Tcg,
}

impl AcceleratorKind {
    /// `kvm` or `tcg`.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Kvm => "kvm",
            Self::Tcg => "tcg",
        }
    }
}

/// The chosen accelerator, with a human-readable reason.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Accelerator {
    pub kind: AcceleratorKind,
    pub reason: String,
}

/// The cached result of a KVM probe.
#[derive(Debug, Serialize, Deserialize)]
struct Verdict {
    format: u32,
    boot_id: String,
    accelerator: Accelerator,
    /// The number of probes that failed before this one, since the host booted.
    #[serde(default)]
    retries: u32,
}

impl Verdict {
    /// Whether this is a failure that is old enough to be retried.
    fn is_due(&self, age: Duration) -> bool {
        let pause = FIRST_RETRY.saturating_mul(2_u32.saturating_pow(self.retries));
        self.accelerator.kind == AcceleratorKind::Tcg && age >= pause.min(MAX_RETRY)
    }
}

fn tcg(reason: impl Into<String>) -> Accelerator {
    Accelerator {
        kind: AcceleratorKind::Tcg,
        reason: reason.into(),
    }
}

/// Chooses the accelerator. With [`Preference::Auto`], the probe's result is cached in a directory until the
/// host reboots, and processes that share the directory probe only once between them.
///
/// `image` is the qcow2 file of the tiny image, whose kernel the probe boots.
///
/// # Errors
/// With [`Preference::Kvm`], fails if `/dev/kvm` cannot be opened. An explicit choice is never silently
/// overridden.
pub async fn decide(
    preference: Preference,
    image: Option<&Path>,
    memory: &Path,
) -> Result<Accelerator, HypervisorError> {
    let device = File::options().read(true).write(true).open("/dev/kvm");
    match (preference, device) {
        (Preference::Tcg, _) => Ok(tcg("set in the configuration")),
        (Preference::Kvm, Ok(_)) => Ok(Accelerator {
            kind: AcceleratorKind::Kvm,
            reason: "set in the configuration; not probed".to_owned(),
        }),
        (Preference::Kvm, Err(error)) => Err(HypervisorError::io("open", "/dev/kvm")(error)),
        (Preference::Auto, Err(error)) => Ok(tcg(format!("/dev/kvm cannot be opened: {error}"))),
        (Preference::Auto, Ok(_)) => remembered_or_tried(image, memory).await,
    }
}

async fn remembered_or_tried(image: Option<&Path>, memory: &Path) -> Result<Accelerator, HypervisorError> {
    fs::create_dir_all(memory).map_err(HypervisorError::io("make", memory))?;
    if let Some(known) = recall(memory) {
        return Ok(known.accelerator);
    }
    let Some(image) = image.filter(|i| i.is_file()) else {
        // This guess is not cached, so that a later start with an image can run a real probe.
        return Ok(unprobed(&fs::read_to_string("/proc/cpuinfo").unwrap_or_default()));
    };
    probe_when_due(image, memory).await
}

/// Chooses without a probe. KVM is trusted on physical hardware, because only nested hosts are known to hang.
fn unprobed(cpuinfo: &str) -> Accelerator {
    let flags = cpuinfo.lines().find(|line| line.starts_with("flags"));
    if flags.is_some_and(|flags| !flags.split_whitespace().any(|flag| flag == "hypervisor")) {
        return Accelerator {
            kind: AcceleratorKind::Kvm,
            reason: "the host is a physical machine; not probed".to_owned(),
        };
    }
    tcg("/dev/kvm exists, but no image is configured to probe it with (`probe_image`)")
}

/// Returns the KVM accelerator if it works now, for a host on which [`Preference::Auto`] fell back to TCG.
/// The call is cheap unless a new probe is due.
pub async fn retry(image: Option<&Path>, memory: &Path) -> Option<Accelerator> {
    File::options().read(true).write(true).open("/dev/kvm").ok()?;
    fs::create_dir_all(memory).ok()?;
    let probed = probe_when_due(image.filter(|image| image.is_file())?, memory).await;
    probed
        .ok()
        .filter(|accelerator| accelerator.kind == AcceleratorKind::Kvm)
}

async fn probe_when_due(image: &Path, memory: &Path) -> Result<Accelerator, HypervisorError> {
    let _lock = wait_for_lock(memory).await;
    let written = fs::metadata(memory.join(VERDICT)).and_then(|file| file.modified());
    let age = written.ok().and_then(|at| at.elapsed().ok()).unwrap_or_default();
    let retries = match recall(memory) {
        Some(known) if !known.is_due(age) => return Ok(known.accelerator),
        Some(failed) => failed.retries.saturating_add(1),
        None => 0,
    };
    let mut accelerator = try_kvm(image, memory).await?;
    if accelerator.kind == AcceleratorKind::Tcg {
        accelerator.reason += "; the probe is repeated";
        tracing::error!(
            reason = accelerator.reason,
            retries,
            "the KVM probe failed; new guests are emulated and about ten times slower"
        );
    }
    let verdict = Verdict {
        format: 1,
        boot_id: host_boot_id(),
        accelerator: accelerator.clone(),
        retries,
    };
    let bytes = serde_json::to_vec_pretty(&verdict).unwrap_or_default();
    if let Err(error) = write_durably(memory, VERDICT, &bytes) {
        tracing::warn!(%error, "cannot store the result of the KVM probe; the next start repeats it");
    }
    Ok(accelerator)
}

/// Reads the cached result, if it is from the host's current boot.
fn recall(memory: &Path) -> Option<Verdict> {
    let verdict: Verdict = serde_json::from_slice(&fs::read(memory.join(VERDICT)).ok()?).ok()?;
    let boot_id = host_boot_id();
    (verdict.format == 1 && !boot_id.is_empty() && verdict.boot_id == boot_id).then_some(verdict)
}

/// Waits for the lock that keeps several processes from probing at once. It only avoids duplicate work, so
/// after a timeout the caller continues without it.
async fn wait_for_lock(memory: &Path) -> Option<Flock<File>> {
    let path: PathBuf = memory.join("kvm-verdict.lock");
    let started = Instant::now();
    while started.elapsed() < LOCK_LIMIT {
        let file = File::options()
            .create(true)
            .truncate(false)
            .write(true)
            .open(&path)
            .ok()?;
        if let Ok(lock) = Flock::lock(file, FlockArg::LockExclusiveNonblock) {
            return Some(lock);
        }
        tokio::time::sleep(POLL).await;
    }
    None
}

/// Boots the image read-only under KVM, and waits for the marker on its console.
async fn try_kvm(image: &Path, memory: &Path) -> Result<Accelerator, HypervisorError> {
    let serial = memory.join(format!("kvm-try-{}.log", std::process::id()));
    let errors = serial.with_extension("err");
    let stderr = File::create(&errors).map_err(HypervisorError::io("make", &errors))?;
    let drive = serde_json::json!({
        "driver": "qcow2", "node-name": "root", "read-only": true,
        "file": { "driver": "file", "filename": image },
    });
    let child = dying_with_parent(super::default_program())
        .args([
            "-nodefaults",
            "-no-user-config",
            "-display",
            "none",
            "-machine",
            "q35",
            "-accel",
            "kvm",
        ])
        .args([
            "-cpu",
            "host",
            "-m",
            "256",
            "-sandbox",
            "on",
            "-blockdev",
            &drive.to_string(),
        ])
        .args([
            "-device",
            "virtio-blk-pci,drive=root,bootindex=0",
            "-no-reboot",
            "-serial",
        ])
        .arg(format!("file:{}", serial.display()))
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(stderr)
        .kill_on_drop(true)
        .spawn();
    let mut child = child.map_err(|e| HypervisorError::Program {
        program: "qemu-system-x86_64",
        message: format!("cannot start it ({e}); is the package qemu-system-x86 installed?"),
    })?;
    let started = Instant::now();
    let accelerator = loop {
        let came_up =
            fs::read(&serial).is_ok_and(|t| t.windows(MARKER.len()).any(|w| w == MARKER.as_bytes()));
        if came_up {
            let ms = started.elapsed().as_millis();
            break Accelerator {
                kind: AcceleratorKind::Kvm,
                reason: format!("a test kernel booted under KVM in {ms} ms"),
            };
        }
        if let Ok(Some(status)) = child.try_wait() {
            let words = fs::read_to_string(&errors).unwrap_or_default();
            let last = words
                .lines()
                .rfind(|l| !l.trim().is_empty())
                .unwrap_or("no message");
            break tcg(format!(
                "/dev/kvm opens, but QEMU exited under KVM: {last} ({status})"
            ));
        }
        if started.elapsed() > DEADLINE {
            let s = DEADLINE.as_secs();
            break tcg(format!(
                "/dev/kvm opens, but a test kernel did not boot within {s} s"
            ));
        }
        tokio::time::sleep(POLL).await;
    };
    // QEMU may have exited already. Either way, this reaps it.
    let _ = child.kill().await;
    let _ = fs::remove_file(&serial);
    let _ = fs::remove_file(&errors);
    Ok(accelerator)
}

/// Returns a command whose process is killed when its parent dies. A hanging probe occupies a core, so it
/// must not outlive a killed agent.
#[expect(unsafe_code, reason = "a hook between fork and exec")]
fn dying_with_parent(program: &str) -> Command {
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
    async fn a_verdict_holds_for_one_boot_of_the_host_only() {
        let dir = tempfile::tempdir().unwrap();
        let kvm = Accelerator {
            kind: AcceleratorKind::Kvm,
            reason: "tried".to_owned(),
        };
        for (boot_id, expected) in [(host_boot_id(), Some(kvm.clone())), ("another".to_owned(), None)] {
            let verdict = Verdict {
                format: 1,
                boot_id,
                accelerator: kvm.clone(),
                retries: 0,
            };
            fs::write(dir.path().join(VERDICT), serde_json::to_vec(&verdict).unwrap()).unwrap();
            assert_eq!(recall(dir.path()).map(|known| known.accelerator), expected);
        }
    }

    #[tokio::test]
    async fn a_failed_probe_is_repeated_with_back_off() {
        if Command::new("qemu-system-x86_64")
            .arg("--version")
            .output()
            .await
            .is_err()
        {
            return test_env::skip("qemu-system-x86_64 is not installed");
        }
        let dir = tempfile::tempdir().unwrap();
        // QEMU exits at once without its image, whether or not the host has KVM.
        let missing = dir.path().join("missing.qcow2");
        let mut retries = Vec::new();
        for age_min in [0, 4, 6, 6, 11] {
            if let Ok(file) = File::open(dir.path().join(VERDICT)) {
                file.set_modified(std::time::SystemTime::now() - Duration::from_secs(age_min * 60))
                    .unwrap();
            }
            let failed = probe_when_due(&missing, dir.path()).await.unwrap();
            assert!(failed.reason.contains("QEMU exited"), "{failed:?}");
            retries.push(recall(dir.path()).unwrap().retries);
        }
        assert_eq!(retries, [0, 0, 1, 1, 2]);
    }

    #[test]
    fn without_an_image_only_a_physical_host_gets_kvm() {
        let kind = |cpuinfo| unprobed(cpuinfo).kind;
        assert_eq!(kind("processor : 0\nflags : fpu vmx\n"), AcceleratorKind::Kvm);
        assert_eq!(kind("flags : fpu vmx hypervisor\n"), AcceleratorKind::Tcg);
        assert_eq!(kind(""), AcceleratorKind::Tcg);
    }

    #[tokio::test]
    async fn a_wish_for_tcg_needs_no_trial() {
        let dir = tempfile::tempdir().unwrap();
        let decided = decide(Preference::Tcg, None, dir.path()).await.unwrap();
        assert_eq!(decided, tcg("set in the configuration"));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
