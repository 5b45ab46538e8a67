//! Parses a Linux process's `/proc/PID/stat`.

// Field numbers in proc_pid_stat(5).
const STATE_FIELD: usize = 3;
const USER_TIME_FIELD: usize = 14;
const SYSTEM_TIME_FIELD: usize = 15;
const THREADS_FIELD: usize = 20;
const START_TIME_FIELD: usize = 22;

/// The fields of `/proc/PID/stat` that Hearth uses. Times are in clock ticks of 10 ms.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProcessStat {
    /// Whether all threads have exited, so that the process holds no files, locks or ports any more.
    pub has_exited: bool,
    pub cpu_ticks: u64,
    /// The start time, counted from the host's boot.
    pub start_ticks: u64,
}

impl ProcessStat {
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        // The second field is the command's name in parentheses, and may contain any character.
        let (_, after_name) = text.rsplit_once(')')?;
        let field = |number: usize| after_name.split_whitespace().nth(number - STATE_FIELD);
        let count = |number: usize| field(number)?.parse::<u64>().ok();
        // The state is that of the main thread. A killed process is a zombie while its other threads still
        // exit, and the last of them closes the files.
        let is_main_thread_dead = matches!(field(STATE_FIELD)?, "Z" | "X");
        Some(Self {
            has_exited: is_main_thread_dead && count(THREADS_FIELD)? <= 1,
            cpu_ticks: count(USER_TIME_FIELD)? + count(SYSTEM_TIME_FIELD)?,
            start_ticks: count(START_TIME_FIELD)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_zombie_has_exited_only_when_its_other_threads_have() {
        for (state, threads, has_exited) in [("S", 1, false), ("Z", 4, false), ("Z", 1, true), ("X", 0, true)]
        {
            let text =
                format!("7 (a) Z (b) {state} 1 7 7 0 -1 0 0 0 0 0 30 12 0 0 20 0 {threads} 0 9001 0 0");
            let expected = ProcessStat {
                has_exited,
                cpu_ticks: 42,
                start_ticks: 9001,
            };
            assert_eq!(ProcessStat::parse(&text), Some(expected), "{text}");
        }
        assert_eq!(ProcessStat::parse(""), None);
    }
}
