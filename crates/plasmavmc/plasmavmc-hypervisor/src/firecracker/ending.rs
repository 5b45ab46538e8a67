//! Tells how a guest has ended.
//!
//! Firecracker has no ACPI power management and no panic device. A reboot and a panic both reset the machine, which
//! ends the process with success. A power-off only halts the vCPUs. So the kernel's last words on the console decide.

use std::path::Path;

use super::plan::LOG;
use crate::serial::{self, tail};

/// The line that the agent writes to the console's log before each start. Earlier lines are of an earlier guest.
pub(super) const START_LINE: &str = "-- the guest starts --";
/// The message that Firecracker logs last after the guest has reset the machine.
const CLEAN_EXIT_MESSAGE: &str = "Firecracker exiting successfully";
const LOG_TAIL_BYTES: usize = 4096;
/// Enough for the backtraces that follow the message of a panic.
const CONSOLE_TAIL_BYTES: usize = 32 << 10;
const PANIC_MESSAGE: &str = "Kernel panic - not syncing";
const HALT_MESSAGES: [&str; 3] = [
    "reboot: System halted",
    "reboot: Power down",
    "reboot: Power off not available: System halted instead",
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Ending {
    Halted,
    Panicked,
    Reset,
    /// The process was killed, or has failed.
    Crashed,
}

/// Returns what the current guest has last written to its console.
pub(super) fn console_tail(dir: &Path) -> String {
    let history = serial::history(dir, CONSOLE_TAIL_BYTES).unwrap_or_default();
    let history = String::from_utf8_lossy(&history);
    history
        .rsplit(START_LINE)
        .next()
        .unwrap_or_default()
        .trim_start()
        .to_owned()
}

/// Returns how the guest of a live process has ended, if it has.
pub(super) fn of_live_process(console: &str) -> Option<Ending> {
    // A prompt follows when a user merely prints such a message.
    let last_line = console.strip_suffix('\n')?.lines().next_back()?;
    let message = without_timestamp(last_line.trim_end());
    if HALT_MESSAGES.contains(&message) {
        Some(Ending::Halted)
    } else {
        // The kernel ends with this line if it is told not to reboot.
        message
            .starts_with("---[ end Kernel panic")
            .then_some(Ending::Panicked)
    }
}

/// Removes the time from a kernel message, and any unfinished line of a program before it.
fn without_timestamp(line: &str) -> &str {
    let start = line.rfind("reboot: ").or_else(|| line.find("---[ end"));
    start.map_or(line, |start| &line[start..])
}

pub(super) fn of_exited_process(dir: &Path) -> Ending {
    let log = tail(&dir.join(LOG), LOG_TAIL_BYTES).unwrap_or_default();
    let was_reset = String::from_utf8_lossy(&log).contains(CLEAN_EXIT_MESSAGE);
    classify_exit(&console_tail(dir), was_reset)
}

fn classify_exit(console: &str, was_reset: bool) -> Ending {
    // `None` sorts first, so this also holds if there is no message of a reboot.
    let has_panicked = console.rfind(PANIC_MESSAGE) > console.rfind("reboot: ");
    match (was_reset, has_panicked) {
        (true, true) => Ending::Panicked,
        (true, false) => Ending::Reset,
        (false, _) => of_live_process(console).unwrap_or(Ending::Crashed),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_words_of_the_kernel_count() {
        for (console, expected) in [
            ("login: [   4.1] reboot: System halted\r\n", Some(Ending::Halted)),
            (
                "reboot: Power off not available: System halted instead\r\n",
                Some(Ending::Halted),
            ),
            (
                "[ 1.0] ---[ end Kernel panic - not syncing: no init ]---\r\n",
                Some(Ending::Panicked),
            ),
            ("# cat old.log\r\nreboot: System halted\r\n# ", None),
            ("reboot: System halted\r\nmore\r\n", None),
            ("", None),
        ] {
            assert_eq!(of_live_process(console), expected, "{console}");
        }
        let panic = "Kernel panic - not syncing: test\r\nRebooting in 1 seconds..\r\n";
        let reboot = "reboot: Restarting system\r\n";
        for (console, was_reset, expected) in [
            (format!("{reboot}{panic}"), true, Ending::Panicked),
            (format!("{panic}{reboot}"), true, Ending::Reset),
            (String::new(), true, Ending::Reset),
            (reboot.to_owned(), false, Ending::Crashed),
        ] {
            assert_eq!(classify_exit(&console, was_reset), expected, "{console}");
        }
    }
}
