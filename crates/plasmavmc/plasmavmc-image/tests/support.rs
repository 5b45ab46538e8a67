//! Test fixture: a temporary directory with a small raw disk, from which shell commands derive other files.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use plasmavmc_image::vm::{Description, Lookup, Source};
use plasmavmc_image::{ImportError, Limits, Options, PreparedImage, StoredFormat, prepare};
use tempfile::TempDir;

pub(crate) const DISK_BYTES: u64 = 4 << 20;

/// Each disk format with a command that converts `disk.raw` to `out` in that format.
pub(crate) const FORMATS: [(&str, &str); 13] = [
    ("qcow2", "qemu-img convert -O qcow2 disk.raw out"),
    ("qcow2", "qemu-img convert -O qcow2 -c disk.raw out"),
    (
        "qcow2",
        "qemu-img convert -O qcow2 -o compat=0.10,cluster_size=4096 disk.raw out",
    ),
    (
        "qcow2",
        "qemu-img convert -O qcow2 -o extended_l2=on disk.raw out",
    ),
    (
        "qcow2",
        "qemu-img convert -O qcow2 -o preallocation=metadata disk.raw out",
    ),
    ("vmdk", "qemu-img convert -O vmdk disk.raw out"),
    (
        "vmdk",
        "qemu-img convert -O vmdk -o subformat=streamOptimized disk.raw out",
    ),
    ("vhd", "qemu-img convert -O vpc -o force_size=on disk.raw out"),
    (
        "vhd",
        "qemu-img convert -O vpc -o force_size=on,subformat=fixed disk.raw out",
    ),
    ("vhdx", "qemu-img convert -O vhdx -o block_size=1M disk.raw out"),
    ("vdi", "qemu-img convert -O vdi disk.raw out"),
    ("vdi", "qemu-img convert -O vdi -o static=on disk.raw out"),
    ("qed", "qemu-img convert -O qed disk.raw out"),
];

pub(crate) struct Fixture {
    directory: TempDir,
    pub(crate) limits: Limits,
    pub(crate) declared_format: Option<StoredFormat>,
    pub(crate) cancelled: AtomicBool,
}

impl Fixture {
    /// Creates the directory with `disk.raw`. The disk has boot code and one partition that extends to its
    /// end. It has data at the start, middle and end, with holes in between.
    pub(crate) fn new() -> Self {
        let fixture = Self {
            directory: tempfile::tempdir().unwrap(),
            limits: Limits {
                max_file_bytes: 32 << 20,
                max_disk_bytes: 1 << 30,
                timeout: Duration::MAX,
            },
            declared_format: None,
            cancelled: AtomicBool::new(false),
        };
        // The boot code is only a jump instruction.
        fs::write(fixture.path("disk.raw"), b"\xeb\x63\x90").unwrap();

        // Write the MBR: one bootable Linux partition from sector 1, its length, and the boot signature.
        let sectors = u32::try_from(DISK_BYTES / 512).unwrap();
        fixture.patch("disk.raw", 446, b"\x80\0\0\0\x83\0\0\0\x01\0\0\0");
        fixture.patch("disk.raw", 458, &(sectors - 1).to_le_bytes());
        fixture.patch("disk.raw", 510, b"\x55\xaa");

        // Add pseudo-random data, which does not compress.
        let mut state = 1_u32;
        for offset in [4096, DISK_BYTES / 2, DISK_BYTES - 20_000] {
            let mut random_byte = || {
                state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
                state.to_be_bytes()[0]
            };
            let data: Vec<u8> = (0..20_000).map(|_| random_byte()).collect();
            fixture.patch("disk.raw", offset, &data);
        }
        fixture
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    pub(crate) fn patch(&self, name: &str, offset: u64, bytes: &[u8]) {
        let file = fs::OpenOptions::new().write(true).open(self.path(name)).unwrap();
        file.write_all_at(bytes, offset).unwrap();
    }

    #[track_caller]
    pub(crate) fn sh(&self, script: &str) {
        let mut shell = Command::new("sh");
        let output = shell
            .args(["-ec", script])
            .current_dir(&self.directory)
            .output()
            .unwrap();
        assert!(output.status.success(), "`{script}`: {output:?}");
    }

    /// Runs a script that writes the file `out`, and imports that file.
    #[track_caller]
    pub(crate) fn import(&self, script: &str) -> Result<PreparedImage, ImportError> {
        self.sh(&format!(
            "rm -rf out work; mkdir -m 700 work; {script}; cp out work/upload"
        ));
        let options = Options {
            declared: self.declared_format,
            limits: self.limits,
            work_dir: &self.path("work"),
            cancelled: &self.cancelled,
        };
        prepare(&self.path("work/upload"), &options)
    }

    #[track_caller]
    pub(crate) fn assert_rejected(&self, script: &str, expected: &str) {
        match self.import(script) {
            Ok(prepared) => panic!("`{script}` was accepted: {prepared:?}"),
            Err(error) => assert!(
                error.to_string().contains(expected),
                "`{script}`: {error}: {error:?}"
            ),
        }
    }

    /// Imports the script's output, and asserts that a guest would see exactly `disk.raw`.
    #[track_caller]
    pub(crate) fn assert_same_disk(&self, script: &str) -> PreparedImage {
        let prepared = self
            .import(script)
            .unwrap_or_else(|error| panic!("`{script}`: {error:?}"));
        let format = match prepared.format {
            StoredFormat::Qcow2 => "qcow2",
            StoredFormat::Raw => "raw",
        };
        let path = prepared.path.display();
        // The shell comment puts the script into the failure message.
        self.sh(&format!(
            "qemu-img compare -f raw -F {format} disk.raw {path} # {script}"
        ));
        assert_eq!(prepared.virtual_size_bytes, DISK_BYTES, "`{script}`");
        prepared
    }
}

impl Fixture {
    /// Returns a VM's description and the bytes of each stream part. With `lookup` it reads the VM as the CLI
    /// does; without, as a server does.
    pub(crate) fn read_vm(
        &self,
        name: &str,
        lookup: Option<&Lookup>,
    ) -> Result<(Description, Vec<Vec<u8>>), ImportError> {
        self.sh(&format!("rm -rf work; mkdir -m 700 work; cp {name} work/upload"));
        let options = Options {
            declared: None,
            limits: self.limits,
            work_dir: &self.path("work"),
            cancelled: &self.cancelled,
        };
        let path = self.path(if lookup.is_some() { name } else { "work/upload" });

        let (vm, mut stream) = Source::open(&path, &options, lookup)?.load()?;
        let mut stream_data = vec![0; vm.stream_bytes() as usize];
        while let Some((offset, data)) = stream.read()? {
            stream_data[offset as usize..][..data.len()].copy_from_slice(&data);
        }
        let parts = vm
            .parts()
            .iter()
            .map(|part| stream_data[part.start as usize..][..part.size_bytes as usize].to_vec())
            .collect();
        Ok((vm, parts))
    }

    /// Reads a VM as the CLI does with default options, and panics on an error.
    #[track_caller]
    pub(crate) fn load_vm(&self, name: &str) -> (Description, Vec<Vec<u8>>) {
        self.read_vm(name, Some(&Lookup::default())).unwrap()
    }

    #[track_caller]
    pub(crate) fn assert_vm_rejected(&self, name: &str, expected: &str) {
        let error = self
            .read_vm(name, Some(&Lookup::default()))
            .map(|(vm, _)| vm)
            .unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
    }

    pub(crate) fn read(&self, name: &str) -> Vec<u8> {
        fs::read(self.path(name)).unwrap()
    }
}
