//! Temporary modes of the terminal on standard input.

use anyhow::{Context as _, Result};

#[derive(Clone, Copy)]
pub(crate) enum Mode {
    /// Each key press is delivered immediately, without line editing or echo.
    Raw,
    /// Input is read by line and is not echoed.
    NoEcho,
}

/// Restores the terminal's settings when dropped.
pub(crate) struct Guard(system::Settings);

pub(crate) fn enter(mode: Mode) -> Result<Guard> {
    let saved = system::get().context("cannot read the terminal's settings")?;
    system::set(&system::with_mode(&saved, mode)).context("cannot configure the terminal")?;
    Ok(Guard(saved))
}

impl Drop for Guard {
    fn drop(&mut self) {
        // Ignore errors: the terminal may have been closed.
        let _ = system::set(&self.0);
    }
}

#[cfg(unix)]
mod system {
    use std::io::stdin;

    pub(super) use nix::sys::termios::Termios as Settings;
    use nix::sys::termios::{LocalFlags, SetArg, cfmakeraw, tcgetattr, tcsetattr};

    use super::Mode;

    pub(super) fn get() -> nix::Result<Settings> {
        tcgetattr(stdin())
    }

    pub(super) fn set(settings: &Settings) -> nix::Result<()> {
        tcsetattr(stdin(), SetArg::TCSANOW, settings)
    }

    pub(super) fn with_mode(settings: &Settings, mode: Mode) -> Settings {
        let mut settings = settings.clone();
        match mode {
            Mode::Raw => cfmakeraw(&mut settings),
            Mode::NoEcho => settings.local_flags.remove(LocalFlags::ECHO),
        }
        settings
    }
}

#[cfg(windows)]
mod system {
    use std::io;

    use crossterm_winapi::{ConsoleMode, Handle};

    use super::Mode;

    /// The flags of `SetConsoleMode`.
    pub(super) type Settings = u32;
    const PROCESSED_INPUT: u32 = 0x1;
    const LINE_INPUT: u32 = 0x2;
    const ECHO_INPUT: u32 = 0x4;
    const VIRTUAL_TERMINAL_INPUT: u32 = 0x200;

    pub(super) fn get() -> io::Result<Settings> {
        ConsoleMode::from(Handle::current_in_handle()?).mode()
    }

    pub(super) fn set(settings: &Settings) -> io::Result<()> {
        ConsoleMode::from(Handle::current_in_handle()?).set_mode(*settings)
    }

    pub(super) const fn with_mode(settings: &Settings, mode: Mode) -> Settings {
        match mode {
            Mode::Raw => *settings & !(PROCESSED_INPUT | LINE_INPUT | ECHO_INPUT) | VIRTUAL_TERMINAL_INPUT,
            Mode::NoEcho => *settings & !ECHO_INPUT,
        }
    }
}
