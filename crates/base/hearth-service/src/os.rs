//! The Unix extensions that the CLI's client commands use, and their nearest equivalents on Windows.

#[cfg(unix)]
pub use std::os::unix::{
    fs::{FileExt, MetadataExt, OpenOptionsExt, PermissionsExt},
    process::CommandExt,
};

#[cfg(windows)]
pub use windows::{CommandExt, FileExt, MetadataExt, OpenOptionsExt, PermissionsExt};

#[cfg(windows)]
mod windows {
    use std::fs::{File, Metadata, OpenOptions, Permissions};
    use std::io::{self, Read, Seek, SeekFrom, Write};
    use std::process::Command;

    /// Ignores the mode. On Windows, a new file inherits its directory's access control list.
    pub trait OpenOptionsExt {
        fn mode(&mut self, _mode: u32) -> &mut Self {
            self
        }
    }

    impl OpenOptionsExt for OpenOptions {}

    /// Reports every file as private to its owner.
    pub trait PermissionsExt {
        fn mode(&self) -> u32 {
            0o600
        }
    }

    impl PermissionsExt for Permissions {}

    /// Uses the creation time as the inode number, because the standard library does not expose the file
    /// index.
    pub trait MetadataExt: std::os::windows::fs::MetadataExt {
        fn ino(&self) -> u64 {
            self.creation_time()
        }
    }

    impl MetadataExt for Metadata {}

    /// Positioned I/O. Unlike on Unix, these methods move the file's cursor.
    pub trait FileExt {
        fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;
        fn write_all_at(&self, buffer: &[u8], offset: u64) -> io::Result<()>;
    }

    impl FileExt for File {
        fn read_exact_at(mut self: &Self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
            self.seek(SeekFrom::Start(offset))?;
            self.read_exact(buffer)
        }

        fn write_all_at(mut self: &Self, buffer: &[u8], offset: u64) -> io::Result<()> {
            self.seek(SeekFrom::Start(offset))?;
            self.write_all(buffer)
        }
    }

    /// Emulates `exec` by running the command as a child and exiting with its code.
    pub trait CommandExt {
        fn exec(&mut self) -> io::Error;
    }

    impl CommandExt for Command {
        fn exec(&mut self) -> io::Error {
            match self.status() {
                Ok(status) => std::process::exit(status.code().unwrap_or(1)),
                Err(error) => error,
            }
        }
    }
}
