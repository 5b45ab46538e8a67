//! The host's watchdog device. The guard (the node's fencing agent) must stop the highly available (HA)
//! guests before they restart on another node. If the guard hangs or dies, the watchdog stops them by
//! resetting the machine.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// The watchdog timeout. With any configured fence timeout, at least 12 s pass between the moment at which
/// the guard must pause its guests and their restart elsewhere. The reset therefore comes before that
/// restart.
const TIMEOUT_S: i32 = 10;

/// The watchdog device. It is armed only while there are guests to fence.
#[derive(Debug)]
pub(crate) struct Watchdog(Mutex<State>);

#[derive(Debug)]
enum State {
    Idle(PathBuf),
    Armed(PathBuf, File),
    /// The watchdog is disabled, for the given reason.
    Disabled(String),
}

/// Calls `WDIOC_SETTIMEOUT` from `linux/watchdog.h`, and returns the timeout that the device actually set.
#[expect(unsafe_code, reason = "the watchdog interface is an ioctl")]
fn set_timeout(device: &File, mut seconds: i32) -> io::Result<i32> {
    nix::ioctl_readwrite!(wdioc_settimeout, b'W', 6, i32);
    // SAFETY: the descriptor is open, and the kernel reads and writes one `int` through the pointer.
    unsafe { wdioc_settimeout(device.as_raw_fd(), &raw mut seconds) }?;
    Ok(seconds)
}

/// Opens the device, which starts its timer, and sets the timeout. Fails if the device needs a longer
/// timeout.
fn arm(path: &Path) -> io::Result<File> {
    let device = File::options().write(true).open(path)?;
    let is_watchdog = match set_timeout(&device, TIMEOUT_S) {
        Ok(seconds) if seconds <= TIMEOUT_S => return Ok(device),
        Ok(_too_long) => true,
        // `ENOTTY` means that the file does not support the ioctl.
        Err(error) => error.raw_os_error() != Some(nix::libc::ENOTTY),
    };
    // Disarming writes to the file, which must not happen to any other kind of file.
    if is_watchdog {
        disarm(device);
    }
    Err(io::Error::other(format!("it has no timeout of {TIMEOUT_S} s")))
}

/// Stops and closes the device. Without the magic character `V`, it would keep running after the close.
fn disarm(mut device: File) {
    if let Err(error) = device.write_all(b"V") {
        tracing::error!(%error, "cannot disarm the watchdog; it will reset the machine");
    }
}

/// Checks that the device is usable by arming and disarming it. This also stops a timer that a killed guard
/// left running.
fn probe(path: &Path) -> io::Result<()> {
    let device_path = path.canonicalize()?;
    let file_name = device_path
        .file_name()
        .unwrap_or_default()
        .to_string_lossy()
        .into_owned();
    // `/dev/watchdog` is another name for the first device.
    let sysfs_name = if file_name == "watchdog" {
        "watchdog0"
    } else {
        &file_name
    };
    let nowayout = fs::read_to_string(format!("/sys/class/watchdog/{sysfs_name}/nowayout"));
    if nowayout.is_ok_and(|value| value.trim() == "1") {
        return Err(io::Error::other("it could never be disarmed (nowayout)"));
    }
    disarm(arm(path)?);
    Ok(())
}

fn disabled_state(path: &Path, error: &io::Error) -> State {
    tracing::warn!(device = %path.display(), %error, "fencing works without a watchdog");
    State::Disabled(format!("cannot use {}: {error}", path.display()))
}

impl Watchdog {
    /// Probes the device at `path`. An empty path disables the watchdog.
    pub(crate) fn open(path: &Path) -> Self {
        let state = if path.as_os_str().is_empty() {
            State::Disabled("not configured".to_owned())
        } else {
            match probe(path) {
                Ok(()) => State::Idle(path.to_owned()),
                Err(error) => disabled_state(path, &error),
            }
        };
        Self(Mutex::new(state))
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Arms and feeds the device while it is `needed`, and disarms it otherwise.
    pub(crate) fn tick(&self, needed: bool) {
        let mut state = self.lock();
        let placeholder = State::Disabled(String::new());
        let previous = std::mem::replace(&mut *state, placeholder);
        *state = match previous {
            State::Idle(path) if needed => match arm(&path) {
                Ok(device) => State::Armed(path, device),
                Err(error) => disabled_state(&path, &error),
            },
            State::Armed(path, mut device) if needed => {
                if let Err(error) = device.write_all(b".") {
                    tracing::error!(%error, "cannot feed the watchdog");
                }
                State::Armed(path, device)
            }
            State::Armed(path, device) => {
                // The watchdog is no longer needed.
                disarm(device);
                State::Idle(path)
            }
            unchanged @ (State::Idle(_) | State::Disabled(_)) => unchanged,
        };
    }

    /// Disarms the device permanently: an orderly stop of the guard must not reset the machine.
    pub(crate) fn close(&self) {
        let closed = State::Disabled("the guard is stopping".to_owned());
        if let State::Armed(_, device) = std::mem::replace(&mut *self.lock(), closed) {
            disarm(device);
        }
    }

    /// Returns `armed`, `idle`, or `off` with the reason.
    pub(crate) fn status(&self) -> String {
        match &*self.lock() {
            State::Idle(_) => "idle".to_owned(),
            State::Armed(..) => "armed".to_owned(),
            State::Disabled(reason) => format!("off ({reason})"),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::thread::sleep;
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_non_watchdog_device_is_reported_and_not_used() {
        let watchdog = Watchdog::open(Path::new("/dev/null"));
        watchdog.tick(true);
        assert_eq!(
            watchdog.status(),
            "off (cannot use /dev/null: it has no timeout of 10 s)"
        );
        assert_eq!(Watchdog::open(Path::new("")).status(), "off (not configured)");
    }

    #[test]
    fn only_a_hung_guard_with_guests_resets_the_machine() {
        // The test runs itself again inside a VM, which may safely be reset, and then reads that VM's
        // console.
        if test_env::is_in_guest() {
            return run_watchdog_scenario();
        }
        let Some(console) =
            test_env::run_in_guest("watchdog::tests::only_a_hung_guard_with_guests_resets_the_machine")
        else {
            return;
        };
        let (_, after) = console
            .split_once("the guard hangs")
            .unwrap_or_else(|| panic!("{console}"));
        assert!(after.contains("softdog: Initiating system reboot"), "{console}");
    }

    /// Runs inside the test VM. Only the last step, which stops feeding an armed watchdog, may cause a reset.
    fn run_watchdog_scenario() {
        let device = Path::new("/dev/watchdog");
        let past_timeout = Duration::from_secs(12);
        let watchdog = Watchdog::open(device);

        // Neither an armed watchdog that is fed nor an idle one resets the machine.
        for (needed, status) in [(true, "armed"), (false, "idle")] {
            for _ in 0..12 {
                watchdog.tick(needed);
                sleep(past_timeout / 12);
            }
            assert_eq!(watchdog.status(), status);
        }

        // After an orderly stop, a late tick must not arm the device again.
        watchdog.tick(true);
        watchdog.close();
        watchdog.tick(true);
        sleep(past_timeout);

        // Simulate a killed guard: the device is armed and then dropped without being disarmed. The next
        // guard's probe must stop the timer.
        Watchdog::open(device).tick(true);
        let watchdog = Watchdog::open(device);
        sleep(past_timeout);

        // Arm the device and stop feeding it.
        watchdog.tick(true);
        println!("the guard hangs");
        sleep(past_timeout);
    }
}
