//! The contract that every hypervisor backend must satisfy, checked over the lifecycle of one machine.
//!
//! The suite uses backends only through the `Hypervisor` trait. Opening a new backend instance simulates a
//! restart of the owning process (the agent). The new instance *adopts* the machine: it finds the running
//! process from the record in `intent.json`. A process that matches no record is an *orphan*. A spec's epoch
//! and generation are numbers that the backend only stores and returns.
//!
//! Many steps run twice, to check that they are idempotent.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use plasmavmc_hypervisor::{
    AdoptOutcome, ConsoleStream, ExitReason, Hypervisor, HypervisorError, Machine, MachineId, MachineSpec,
    RunState,
};
use serde_json::{Value, json};
use test_env::wait;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{sleep, timeout};

/// Long enough for a guest under TCG on a host that is busy with builds.
const BOOT_TIMEOUT: Duration = Duration::from_secs(120);
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
const CONSOLE_HISTORY_BYTES: usize = 1 << 18;

/// Makes a machine spec invalid. The second argument is the backend's maximum number of vCPUs.
type InvalidateSpec = fn(&mut MachineSpec, u32);

/// A backend under test, with the console markers and fault hooks of its guest.
pub(crate) struct BackendFixture {
    /// Opens a new backend instance on the same host state, as a restarted agent does.
    pub(crate) open: Box<dyn Fn() -> Arc<dyn Hypervisor>>,
    pub(crate) spec: MachineSpec,
    /// The backend's data directory. `None` for a backend without files or processes.
    pub(crate) root: Option<PathBuf>,
    /// Console text that the guest prints once per boot.
    pub(crate) boot_marker: &'static str,
    /// Console text that the guest prints once it responds to the power button.
    pub(crate) ready_marker: &'static str,
    /// Console input to send, and the output to expect in response.
    pub(crate) console_exchange: Option<(&'static str, &'static str)>,
    /// Console text that the guest prints repeatedly while it runs.
    pub(crate) tick_marker: Option<&'static str>,
    /// Console input with which a ready guest ends by itself, and the exit reason that must result.
    pub(crate) endings: &'static [(&'static str, ExitReason)],
    /// Makes the guest ignore the power button from its next start. Needed only for guests that would
    /// otherwise respond immediately.
    pub(crate) disable_power_button: Box<dyn Fn()>,
    /// Crashes the machine's process, given its PID.
    pub(crate) crash: Box<dyn Fn(u32)>,
}

/// The `crash` hook for backends that run real processes.
pub(crate) fn kill_process(pid: u32) {
    kill(Pid::from_raw(pid.cast_signed()), Signal::SIGKILL).unwrap();
}

/// Runs all checks. Their order matters, because each continues from the machine state that the previous one
/// left.
pub(crate) async fn run(fixture: &BackendFixture) {
    let started = Instant::now();
    // Kills leftover processes when dropped, even if a check fails.
    let _process_cleanup = fixture.root.clone().map(crate::sweep::ProcessCleanup);
    rejects_invalid_specs(fixture).await;

    // The first of these checks starts the machine, and the last one stops it.
    starts_once_and_is_adopted(fixture).await;
    pause_survives_readoption(fixture).await;
    reset_reboots_guest(fixture).await;
    repeated_reset_while_paused_boots_once(fixture).await;
    console_responds_to_input(fixture).await;
    stops_gracefully_then_rejects_commands(fixture).await;

    // Each of the remaining checks starts the machine anew and ends it.
    force_stops_after_grace_period(fixture).await;
    killed_process_is_reported_as_crashed(fixture).await;
    guest_ends_by_itself(fixture).await;
    let has_real_processes = fixture.root.is_some();
    if has_real_processes {
        adopts_process_with_unrecorded_pid(fixture).await;
        ignores_unrelated_process_with_reused_pid(fixture).await;
        corrupt_record_reports_process_as_orphan(fixture).await;
    }
    delete_kills_machine_and_removes_its_files(fixture).await;
    println!("{} s", started.elapsed().as_secs());
}

/// Adopts the running machine through a new backend instance.
async fn adopt(fixture: &BackendFixture) -> Box<dyn Machine> {
    match (fixture.open)().adopt(&fixture.spec.id).await.unwrap() {
        AdoptOutcome::Running(machine) => machine,
        other => panic!("not adopted: {other:?}"),
    }
}

/// What a backend reports about a machine whose process has exited.
#[derive(Debug, PartialEq)]
struct EndedRun {
    epoch: u64,
    generation: u64,
    reason: ExitReason,
}

/// Asks a new backend instance how the machine ended. Panics if the machine is running or unknown.
async fn adopt_ended(fixture: &BackendFixture) -> EndedRun {
    match (fixture.open)().adopt(&fixture.spec.id).await.unwrap() {
        AdoptOutcome::Ended {
            epoch,
            generation,
            reason,
        } => EndedRun {
            epoch,
            generation,
            reason,
        },
        other => panic!("not ended: {other:?}"),
    }
}

fn console_text(machine: &dyn Machine) -> String {
    String::from_utf8_lossy(&machine.console_history(CONSOLE_HISTORY_BYTES).unwrap()).into_owned()
}

async fn wait_for_console(machine: &dyn Machine, marker: &str, min_count: usize) {
    wait::until_async(
        &format!("the console has {min_count} `{marker}`"),
        BOOT_TIMEOUT,
        async || {
            let text = console_text(machine);
            wait::require(text.matches(marker).count() >= min_count, || text)
        },
    )
    .await;
}

/// Returns how often the guest has booted. The console log persists across restarts until the machine's
/// directory is deleted.
fn boot_count(fixture: &BackendFixture, machine: &dyn Machine) -> usize {
    console_text(machine).matches(fixture.boot_marker).count()
}

fn is_alive(pid: u32) -> bool {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    hearth_types::ProcessStat::parse(&stat).is_some_and(|stat| !stat.has_exited)
}

async fn rejects_invalid_specs(fixture: &BackendFixture) {
    let backend = (fixture.open)();
    let max_vcpus = backend.capabilities().max_vcpus;
    let cases: [(&str, InvalidateSpec); 4] = [
        ("no CPU", |spec, _| spec.vcpus = 0),
        ("too many CPUs", |spec, max_vcpus| spec.vcpus = max_vcpus + 1),
        ("too little memory", |spec, _| spec.memory_mib = 1),
        ("a missing image", |spec, _| {
            spec.disk.image = PathBuf::from("/nowhere/image")
        }),
    ];
    for (description, invalidate) in cases {
        let mut spec = fixture.spec.clone();
        invalidate(&mut spec, max_vcpus);
        assert!(backend.start(&spec).await.is_err(), "{description} was accepted");
        assert!(
            !matches!(backend.adopt(&spec.id).await.unwrap(), AdoptOutcome::Running(_)),
            "{description}: a machine is running"
        );
    }
    backend.delete(&fixture.spec.id).await.unwrap();
    assert_nothing_remains(fixture).await;
}

async fn starts_once_and_is_adopted(fixture: &BackendFixture) {
    let backend = (fixture.open)();
    assert!(matches!(
        backend.adopt(&fixture.spec.id).await.unwrap(),
        AdoptOutcome::Absent
    ));
    let machine = backend.start(&fixture.spec).await.unwrap();
    let pid = machine.info().pid;

    // Neither this backend instance nor a new one starts the machine a second time.
    for backend in [&backend, &(fixture.open)()] {
        assert!(matches!(
            backend.start(&fixture.spec).await,
            Err(HypervisorError::AlreadyRunning(_))
        ));
    }
    wait_for_console(&*machine, fixture.ready_marker, 1).await;
    drop((machine, backend));

    // The machine outlives its owner, and a new owner finds the same process.
    for _ in 0..2 {
        let mut machine = adopt(fixture).await;
        let info = machine.info().clone();
        assert_eq!(info.id, fixture.spec.id.clone());
        assert_eq!(info.pid, pid);
        assert_eq!(info.epoch, fixture.spec.epoch);
        assert_eq!(info.generation, fixture.spec.generation);
        assert_eq!(machine.status().await.unwrap(), RunState::Running);
    }
    let inventory = (fixture.open)().inventory().unwrap();
    assert_eq!(inventory.machines, std::slice::from_ref(&fixture.spec.id));
    assert_eq!(inventory.orphans, Vec::<String>::new());
}

async fn pause_survives_readoption(fixture: &BackendFixture) {
    let paused = RunState::Paused("paused".to_owned());
    let mut machine = adopt(fixture).await;
    for _ in 0..2 {
        machine.pause().await.unwrap();
        assert_eq!(machine.status().await.unwrap(), paused);
    }
    drop(machine);

    // The guest stays paused under a new owner, and prints no ticks.
    let mut machine = adopt(fixture).await;
    assert_eq!(
        machine.status().await.unwrap(),
        paused,
        "adoption resumed the paused guest"
    );
    if let Some(tick) = fixture.tick_marker {
        let before = console_text(&*machine).matches(tick).count();
        sleep(Duration::from_millis(500)).await;
        assert_eq!(
            console_text(&*machine).matches(tick).count(),
            before,
            "a paused guest ran"
        );
    }

    // Once resumed, the guest prints ticks again.
    for _ in 0..2 {
        machine.resume().await.unwrap();
        assert_eq!(machine.status().await.unwrap(), RunState::Running);
    }
    if let Some(tick) = fixture.tick_marker {
        let before = console_text(&*machine).matches(tick).count();
        wait_for_console(&*machine, tick, before + 2).await;
    }
}

async fn reset_reboots_guest(fixture: &BackendFixture) {
    // A reset in place keeps the process. Any other reset replaces it.
    let in_place = (fixture.open)().capabilities().reset_in_place;
    let mut machine = adopt(fixture).await;
    let pid = machine.info().pid;
    let boots_before = boot_count(fixture, &*machine);
    machine.reset().await.unwrap();
    assert_eq!(machine.status().await.unwrap(), RunState::Running);
    wait_for_console(&*machine, fixture.boot_marker, boots_before + 1).await;
    let new_pid = machine.info().pid;
    let kept_process = new_pid == pid;
    assert_eq!(kept_process, in_place);
    assert!(
        in_place || !is_alive(pid),
        "the old process is still alive after the reset"
    );
    drop(machine);

    // A new owner finds the process that runs after the reset.
    let machine = adopt(fixture).await;
    assert_eq!(machine.info().pid, new_pid);
    assert_eq!(machine.info().epoch, fixture.spec.epoch);
}

/// The agent may crash after a reset but before recording it, and then repeats the reset. The guest must
/// still boot only once.
async fn repeated_reset_while_paused_boots_once(fixture: &BackendFixture) {
    if !(fixture.open)().capabilities().reset_in_place {
        return;
    }
    let mut machine = adopt(fixture).await;
    let boots_before = boot_count(fixture, &*machine);
    // Let the current boot finish first: later checks expect equal numbers of boot and ready markers.
    wait_for_console(&*machine, fixture.ready_marker, boots_before).await;
    for _ in 0..2 {
        machine.pause_for_reset().await.unwrap();
        machine.reset().await.unwrap();
        drop(machine);
        machine = adopt(fixture).await;
        let state = machine.status().await.unwrap();
        assert!(
            matches!(state, RunState::Paused(_)),
            "the reset resumed the guest: {state:?}"
        );
    }
    machine.resume().await.unwrap();
    wait_for_console(&*machine, fixture.boot_marker, boots_before + 1).await;
    assert_eq!(machine.status().await.unwrap(), RunState::Running);
    assert_eq!(boot_count(fixture, &*machine), boots_before + 1);
}

async fn read_until(console: &mut Box<dyn ConsoleStream>, marker: &str) {
    let mut output = Vec::new();
    let reading = async {
        let mut buffer = [0; 1024];
        while !String::from_utf8_lossy(&output).contains(marker) {
            let count = console.read(&mut buffer).await.unwrap();
            assert!(count > 0, "the console closed before `{marker}`");
            output.extend_from_slice(&buffer[..count]);
        }
    };
    let in_time = timeout(BOOT_TIMEOUT, reading).await.is_ok();
    assert!(in_time, "no `{marker}`: {}", String::from_utf8_lossy(&output));
}

async fn console_responds_to_input(fixture: &BackendFixture) {
    let Some((input, expected_output)) = fixture.console_exchange else {
        return;
    };
    // Adopt twice to check that the console can be reopened.
    for _ in 0..2 {
        let machine = adopt(fixture).await;
        let mut console = machine.console().await.unwrap();
        console.write_all(input.as_bytes()).await.unwrap();
        read_until(&mut console, expected_output).await;
        machine.trim_logs().unwrap();
    }
}

async fn stops_gracefully_then_rejects_commands(fixture: &BackendFixture) {
    let mut machine = adopt(fixture).await;
    let pid = machine.info().pid;
    // Every boot prints one ready marker, so this waits until the latest boot is ready.
    let boots = boot_count(fixture, &*machine);
    wait_for_console(&*machine, fixture.ready_marker, boots).await;
    // `stop` must resume a paused guest, which could not react to the power button.
    machine.pause().await.unwrap();
    assert_eq!(machine.stop(STOP_TIMEOUT).await.unwrap(), ExitReason::PoweredOff);
    assert_eq!(
        machine.end().await.unwrap(),
        ExitReason::PoweredOff,
        "ending a stopped machine reported a different outcome"
    );
    assert!(!is_alive(pid));

    // A stopped machine rejects all commands.
    for result in [
        machine.pause().await,
        machine.resume().await,
        machine.reset().await,
        machine.press_power_button().await,
    ] {
        assert!(
            matches!(result, Err(HypervisorError::WrongState { .. })),
            "{result:?}"
        );
    }

    // A new owner learns how the machine ended.
    let epoch = fixture.spec.epoch;
    let generation = fixture.spec.generation;
    for _ in 0..2 {
        assert_eq!(
            adopt_ended(fixture).await,
            EndedRun {
                epoch,
                generation,
                reason: ExitReason::PoweredOff
            }
        );
    }
}

async fn force_stops_after_grace_period(fixture: &BackendFixture) {
    (fixture.disable_power_button)();
    // New values show that the report below is about this run, not the previous one.
    let mut spec = fixture.spec.clone();
    spec.epoch += 1;
    spec.generation += 1;
    let mut machine = (fixture.open)().start(&spec).await.unwrap();
    let pid = machine.info().pid;
    assert_eq!(machine.stop(Duration::ZERO).await.unwrap(), ExitReason::Forced);
    assert!(!is_alive(pid));
    assert_eq!(
        adopt_ended(fixture).await,
        EndedRun {
            epoch: spec.epoch,
            generation: spec.generation,
            reason: ExitReason::Forced
        }
    );
}

async fn killed_process_is_reported_as_crashed(fixture: &BackendFixture) {
    let mut machine = (fixture.open)().start(&fixture.spec).await.unwrap();
    (fixture.crash)(machine.info().pid);
    let wait_for_exit = async {
        while machine.status().await.unwrap() != RunState::Gone {
            machine.changed().await;
        }
    };
    assert!(
        timeout(STOP_TIMEOUT, wait_for_exit).await.is_ok(),
        "the process exit was not detected"
    );
    assert!(matches!(
        machine.resume().await,
        Err(HypervisorError::WrongState { .. })
    ));
    drop(machine);
    assert_eq!(adopt_ended(fixture).await.reason, ExitReason::Crashed);
}

/// Each start follows an ending of another kind, whose traces must not count.
async fn guest_ends_by_itself(fixture: &BackendFixture) {
    for (input, expected) in fixture.endings {
        let mut machine = (fixture.open)().start(&fixture.spec).await.unwrap();
        let is_ready = || {
            console_text(&*machine)
                .rsplit("-- the guest starts --")
                .next()
                .unwrap()
                .contains(fixture.ready_marker)
        };
        wait::until_async("the guest is ready", BOOT_TIMEOUT, async || is_ready()).await;
        assert_eq!(
            machine.status().await.unwrap(),
            RunState::Running,
            "before `{input}`"
        );
        machine
            .console()
            .await
            .unwrap()
            .write_all(input.as_bytes())
            .await
            .unwrap();
        let wait_for_end = async {
            while machine.status().await.unwrap() == RunState::Running {
                machine.changed().await;
            }
        };
        assert!(
            timeout(STOP_TIMEOUT, wait_for_end).await.is_ok(),
            "`{input}` was not noticed"
        );
        assert_eq!(machine.end().await.unwrap(), *expected, "{input}");
    }
}

fn record_path(fixture: &BackendFixture) -> PathBuf {
    let root = fixture.root.as_ref().unwrap();
    root.join(fixture.spec.id.as_str()).join("intent.json")
}

/// Edits the machine's record. Its field `run` identifies the process, and is null until the process is
/// known. Its field `ended` holds the exit reason, and is null until the process is gone.
fn change_record(fixture: &BackendFixture, change: impl FnOnce(&mut Value)) {
    let mut value: Value = serde_json::from_slice(&fs::read(record_path(fixture)).unwrap()).unwrap();
    change(&mut value);
    fs::write(record_path(fixture), value.to_string()).unwrap();
}

/// Simulates an agent crash between spawning the process and recording its PID.
async fn adopts_process_with_unrecorded_pid(fixture: &BackendFixture) {
    let machine = (fixture.open)().start(&fixture.spec).await.unwrap();
    let pid = machine.info().pid;
    drop(machine);
    change_record(fixture, |record| record["run"] = Value::Null);
    assert_eq!(
        (fixture.open)().inventory().unwrap().orphans,
        Vec::<String>::new()
    );
    let mut machine = adopt(fixture).await;
    assert_eq!(machine.info().pid, pid);
    assert_eq!(machine.end().await.unwrap(), ExitReason::Forced);
    assert!(!is_alive(pid));
}

/// Simulates that the machine's process has died and another process has since got its PID.
async fn ignores_unrelated_process_with_reused_pid(fixture: &BackendFixture) {
    let mut machine = (fixture.open)().start(&fixture.spec).await.unwrap();
    let running_record: Value = serde_json::from_slice(&fs::read(record_path(fixture)).unwrap()).unwrap();
    let run_record = running_record["run"].clone();
    machine.end().await.unwrap();
    drop(machine);

    // Rewrite the record as if the machine still ran, with the unrelated process's PID. The backend must
    // notice the difference, whether the record is from the host's current boot or from an earlier one.
    let mut unrelated = std::process::Command::new("sleep").arg("300").spawn().unwrap();
    let current_boot_id = run_record["process"]["boot_id"].clone();
    for boot_id in [current_boot_id, json!("an earlier boot")] {
        change_record(fixture, |record| {
            record["ended"] = Value::Null;
            record["run"] = run_record.clone();
            record["run"]["process"]["pid"] = unrelated.id().into();
            record["run"]["process"]["boot_id"] = boot_id;
        });
        assert_eq!(adopt_ended(fixture).await.reason, ExitReason::Crashed);
    }
    (fixture.open)().delete(&fixture.spec.id).await.unwrap();
    assert!(
        is_alive(unrelated.id()),
        "an unrelated process with the recorded PID was killed"
    );
    unrelated.kill().unwrap();
    unrelated.wait().unwrap();
    assert_nothing_remains(fixture).await;
}

async fn corrupt_record_reports_process_as_orphan(fixture: &BackendFixture) {
    let backend = (fixture.open)();
    let machine = backend.start(&fixture.spec).await.unwrap();
    let pid = machine.info().pid;
    drop(machine);
    // An empty record, a truncated record, and a record in an unknown format.
    for corrupt_json in ["", "{\"format\":", "{\"format\": 999}"] {
        fs::write(record_path(fixture), corrupt_json).unwrap();
        assert!(
            backend.adopt(&fixture.spec.id).await.is_err(),
            "`{corrupt_json}` was accepted as a record"
        );
        assert!(
            backend.start(&fixture.spec).await.is_err(),
            "started despite the corrupt record `{corrupt_json}`"
        );
        assert!(is_alive(pid), "`{corrupt_json}` caused the process to be killed");
        let orphans = backend.inventory().unwrap().orphans;
        assert!(
            orphans.iter().any(|orphan| orphan.contains(&pid.to_string())),
            "not reported: {orphans:?}"
        );
    }
    backend.delete(&fixture.spec.id).await.unwrap();
    assert!(!is_alive(pid));
    assert_nothing_remains(fixture).await;
}

async fn delete_kills_machine_and_removes_its_files(fixture: &BackendFixture) {
    let backend = (fixture.open)();
    let machine = backend.start(&fixture.spec).await.unwrap();
    let pid = machine.info().pid;
    drop(machine);
    for _ in 0..2 {
        backend.delete(&fixture.spec.id).await.unwrap();
    }
    assert!(!is_alive(pid));
    let unknown_id = MachineId::try_from("never-heard-of".to_owned()).unwrap();
    backend.delete(&unknown_id).await.unwrap();
    assert_nothing_remains(fixture).await;
}

/// Asserts that the machine left no record or file, and that no other process still references the data
/// directory.
async fn assert_nothing_remains(fixture: &BackendFixture) {
    let backend = (fixture.open)();
    assert!(matches!(
        backend.adopt(&fixture.spec.id).await.unwrap(),
        AdoptOutcome::Absent
    ));
    let inventory = backend.inventory().unwrap();
    assert_eq!(inventory.machines.len(), 0);
    assert_eq!(inventory.orphans.len(), 0);
    let Some(root) = &fixture.root else { return };
    assert_eq!(fs::read_dir(root).unwrap().count(), 0);
    let own_pid = std::process::id().to_string();
    for entry in fs::read_dir("/proc").unwrap().flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.parse::<u32>().is_ok() && name != own_pid {
            assert!(
                !process_references_dir(&entry.path(), root),
                "process {name} still uses the data directory"
            );
        }
    }
}

/// Returns whether a process (given as `/proc/PID`) references `root` in its command line, working directory
/// or open files.
fn process_references_dir(process: &Path, root: &Path) -> bool {
    let cmdline = fs::read(process.join("cmdline")).unwrap_or_default();
    let mut links = vec![process.join("cwd")];
    // The process may have exited meanwhile, or belong to another user.
    if let Ok(open_files) = fs::read_dir(process.join("fd")) {
        links.extend(open_files.flatten().map(|entry| entry.path()));
    }
    let points_into_root = |link: &PathBuf| fs::read_link(link).is_ok_and(|target| target.starts_with(root));
    String::from_utf8_lossy(&cmdline).contains(&*root.to_string_lossy()) || links.iter().any(points_into_root)
}
