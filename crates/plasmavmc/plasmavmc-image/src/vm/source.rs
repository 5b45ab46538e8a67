//! Detects the format of a VM file from its content, and pairs each disk in its configuration with the disk's
//! data.
//!
//! The CLI passes a [`Lookup`], which lets this module search the user's computer for the disks. A server
//! passes none, and reads only the uploaded archive: an OVA, or a Proxmox backup (VMA).
//!
//! A VM's UEFI variables and TPM state are located like disks, under the names `UEFI_VARIABLES` and
//! `TPM_STATE`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::definition::FileReference;
use super::stream::Extent;
use super::{
    Definition, Description, Lookup, Stream, TPM_STATE, UEFI_VARIABLES, firmware, libvirt, ovf, proxmox,
    text, vma, vmx,
};
use crate::bytes::printable;
use crate::detect::{Content, DiskFormat, Packing, detect};
use crate::job::Job;
use crate::local::{self, AllowedDirs, LocalDisk, Writers};
use crate::unpack::{self, UnpackedFile};
use crate::{ImportError, Options, appliance, foreign, qcow2, volume};

const SUPPORTED_FORMATS_HINT: &str = "give a vzdump .vma, a Proxmox .conf, a libvirt .xml, a .vmx, an .ovf or an .ova; `hearth image import` takes single disks";

/// Where the disk files of a configuration are stored.
enum DiskStorage {
    /// Inside a Proxmox backup archive.
    Vma(vma::Header),
    /// In an OVF package, with the members listed by name.
    Package(Vec<(String, UnpackedFile)>),
    /// Next to a VMX file. VMX files come with downloaded appliances and are untrusted, so their disks must
    /// be in that directory or a search directory.
    BesideVmx,
    /// Anywhere on this host, for a libvirt or Proxmox configuration.
    Host,
}

/// A disk or firmware file that has been located.
struct Input {
    data: DiskData,
    size_bytes: u64,
}

impl Input {
    fn local(disk: LocalDisk) -> Self {
        Self {
            size_bytes: disk.size_bytes,
            data: DiskData::Local(disk),
        }
    }
}

/// Where the data of an [`Input`] is.
enum DiskData {
    /// A device of the VMA archive, by id.
    VmaDevice(u8),
    Local(LocalDisk),
    /// Extents of a file in the work directory.
    Mapped(Vec<Extent>),
}

/// A VM whose configuration has been read and whose files have been found.
pub struct Source<'a> {
    job: Job<'a>,
    path: PathBuf,
    /// `None` on a server.
    lookup: Option<&'a Lookup>,
    definition: Definition,
    /// The disks and firmware files, keyed by disk name.
    inputs: BTreeMap<String, Input>,
}

impl std::fmt::Debug for Source<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.definition.fmt(f)
    }
}

/// Returns a function that turns a parser's error text into an [`ImportError`] about a file of this `kind`.
fn parse_error(kind: &'static str) -> impl Fn(String) -> ImportError {
    move |reason| {
        ImportError::unusable(
            format!("cannot use the {kind}: {}", printable(&reason)),
            "correct it, or export the VM again",
        )
    }
}

impl<'a> Source<'a> {
    /// Reads the VM configuration at `path` and locates its disks.
    ///
    /// Without `lookup`, the file must be a VMA or OVA in the work directory, and no other file is opened.
    ///
    /// # Errors
    /// Fails if the file is not a VM, or if part of the VM is missing or damaged.
    pub fn open(
        path: &Path,
        options: &'a Options<'a>,
        lookup: Option<&'a Lookup>,
    ) -> Result<Self, ImportError> {
        // Fail early, with a message that names the file, if it cannot be read.
        local::open_file(path, AllowedDirs::Any)?;
        let path = if lookup.is_some() {
            path.canonicalize()?
        } else {
            path.to_owned()
        };
        let mut source = Self {
            job: Job::new(options),
            path,
            lookup,
            definition: Definition::default(),
            inputs: BTreeMap::new(),
        };
        let (definition, mut storage) = source.read_definition()?;
        source.definition = definition;
        if !source.definition.vm.uefi {
            // A BIOS guest has neither Secure Boot nor UEFI variables, whatever its configuration says.
            source.definition.vm.secure_boot = false;
            source.definition.files.remove(UEFI_VARIABLES);
        }
        source.apply_user_choices()?;

        for (name, reference) in source.definition.files.clone() {
            match source.find_input(&mut storage, &name, &reference)? {
                Some(input) => {
                    source.inputs.insert(name, input);
                }
                None => source.handle_missing(&storage, &name, &reference)?,
            }
        }
        source.check_disks_and_warn()?;
        Ok(source)
    }

    /// Returns the VM's description. The fields that depend on the firmware state files are filled in by
    /// [`Self::load`].
    #[must_use]
    pub const fn description(&self) -> &Description {
        &self.definition.vm
    }

    /// Returns the disk name and path of each user file that will be read. Scratch files are excluded.
    #[must_use]
    pub fn files(&self) -> Vec<(&str, &Path)> {
        let mut files = Vec::new();
        for (name, input) in &self.inputs {
            if let DiskData::Local(disk) = &input.data {
                files.extend(disk.layers.iter().map(|layer| (name.as_str(), &*layer.path)));
            }
        }
        files.retain(|(_, path)| !path.starts_with(self.job.options.work_dir));
        files
    }

    /// # Errors
    /// Fails if VMware has locked the VM, as it does while the VM runs.
    pub fn check_not_locked_by_vmware(&self) -> Result<(), ImportError> {
        if self.is_locked_by_vmware() {
            return Err(ImportError::unusable(
                "VMware has locked the VM, so it may be running",
                "shut it down; if it is off, remove the `.lck` files beside its disks and its `.vmx`",
            ));
        }
        Ok(())
    }

    fn is_locked_by_vmware(&self) -> bool {
        let files = self.files();
        let mut paths = files.iter().filter_map(|(_, path)| path.canonicalize().ok());
        has_vmware_lock(&self.path) || paths.any(|path| has_vmware_lock(&path))
    }

    /// Detects the file's format, unpacking it if necessary, and parses the configuration.
    fn read_definition(&self) -> Result<(Definition, DiskStorage), ImportError> {
        if let Some(header) = vma::header(&self.path)? {
            let text = header
                .configs
                .get("qemu-server.conf")
                .ok_or_else(|| ImportError::damaged("vma", "it has no VM configuration"))?;
            let mut definition = proxmox::parse(text).map_err(parse_error("Proxmox configuration"))?;
            // A backup takes the guest back in time, so it needs a new generation ID.
            definition.vm.options.generation_id = None;
            if header.configs.contains_key("qemu-server.fw") {
                definition.warn_dropped("the firewall rules");
            }
            return Ok((definition, DiskStorage::Vma(header)));
        }

        // Decompress until an archive or a plain file is left. `depth` counts the layers removed so far.
        let job = &self.job;
        let mut path = self.path.clone();
        let mut depth = 0;
        let content = loop {
            match detect(&File::open(&path)?)? {
                Content::Packed(packing @ (Packing::Tar | Packing::Zip)) => {
                    let archive = unpack::open_and_consume(job, &path)?;
                    let files = unpack::extract_members(job, packing, archive, depth)?;
                    let Some(parse_result) = appliance::find_descriptor(&files)? else {
                        return Err(ImportError::unusable(
                            "the archive has no OVF descriptor",
                            "unpack it and import the configuration file in it; containers cannot be imported",
                        ));
                    };
                    let definition = parse_result.map_err(parse_error("OVF descriptor"))?;
                    return Ok((definition, DiskStorage::Package(files)));
                }
                Content::Packed(packing) => {
                    let compressed = unpack::open_and_consume(job, &path)?;
                    path = unpack::decompress_to_file(job, packing, compressed, depth)?;
                }
                other => break other,
            }
            depth += 1;
        };
        self.parse_configuration(&path, content)
    }

    /// Parses a configuration file whose disks are separate files.
    fn parse_configuration(
        &self,
        path: &Path,
        content: Content,
    ) -> Result<(Definition, DiskStorage), ImportError> {
        let not_a_vm = || {
            ImportError::unusable(
                format!("the file is {}, not a VM", content.description()),
                SUPPORTED_FORMATS_HINT,
            )
        };
        let Some(text) = text::read(path)? else {
            // The file is too large to be a configuration.
            return Err(not_a_vm());
        };
        if matches!(content, Content::Disk(_)) {
            return Err(not_a_vm());
        }

        if ovf::is_descriptor(&text) {
            let definition = ovf::parse(&text).map_err(parse_error("OVF descriptor"))?;
            let members = self.require_lookup()?.package_members(&self.path, &text)?;
            let nesting_depth = 0;
            let files = unpack::unpack_package(&self.job, members, nesting_depth)?;
            Ok((definition, DiskStorage::Package(files)))
        } else if text.trim_start().starts_with('<') && text.contains("<domain") {
            self.require_lookup()?;
            let definition = libvirt::parse(&text).map_err(parse_error("libvirt domain"))?;
            Ok((definition, DiskStorage::Host))
        } else if vmx::is_configuration(&text) {
            self.require_lookup()?;
            let definition = vmx::parse(&text).map_err(parse_error("VMX file"))?;
            Ok((definition, DiskStorage::BesideVmx))
        } else if proxmox::is_configuration(&text) {
            self.require_lookup()?;
            let definition = proxmox::parse(&text).map_err(parse_error("Proxmox configuration"))?;
            Ok((definition, DiskStorage::Host))
        } else {
            Err(not_a_vm())
        }
    }

    fn writers(&self) -> Writers {
        self.lookup.map_or(Writers::Refused, |lookup| lookup.writers)
    }

    /// Fails on a server, which must not open any file but the upload.
    fn require_lookup(&self) -> Result<&'a Lookup, ImportError> {
        self.lookup.ok_or_else(|| {
            ImportError::unusable(
                "a configuration file has no disks in it",
                "run `hearth vm import` where its disks are, or upload an OVA or VMA",
            )
        })
    }

    /// Applies the user's replacement files and skipped disks to the definition. Fails if a disk that cannot
    /// be read is neither replaced nor skipped.
    fn apply_user_choices(&mut self) -> Result<(), ImportError> {
        let definition = &mut self.definition;
        let Some(lookup) = self.lookup else { return Ok(()) };

        check_disk_choices(definition, lookup)?;

        // Only the disks in `definition.files` are read, so each replaced disk needs an entry there. A
        // placeholder is enough, because `find_input` prefers the user's file.
        for name in lookup.files.keys() {
            definition.files.entry(name.clone()).or_insert(FileReference {
                location: String::new(),
                format: None,
            });
        }
        for name in &lookup.skipped {
            definition.files.remove(name);
            definition.vm.disks.retain(|disk| disk.name != *name);
            definition.warn_dropped(format!("disk {name}, as requested"));
        }
        if definition.vm.name.is_empty() {
            definition.vm.name = self
                .path
                .file_stem()
                .unwrap_or_default()
                .to_string_lossy()
                .into_owned();
        }
        Ok(())
    }

    /// Locates the data of the disk `name`. Returns `None` if it is missing.
    fn find_input(
        &self,
        storage: &mut DiskStorage,
        name: &str,
        reference: &FileReference,
    ) -> Result<Option<Input>, ImportError> {
        let search_dirs = self
            .lookup
            .map(|lookup| lookup.roots(&self.path))
            .unwrap_or_default();

        if let Some(replacement) = self.lookup.and_then(|lookup| lookup.files.get(name)) {
            let format = replacement_format(replacement, reference.format)?;
            // The user chose this file, so it may refer to files in any directory.
            let disk = LocalDisk::open(replacement, format, AllowedDirs::Any, self.writers())?;
            return Ok(Some(Input::local(disk)));
        }

        match storage {
            DiskStorage::Vma(header) => Ok(find_vma_device(header, name)),
            DiskStorage::Package(files) => {
                let Some(index) = files
                    .iter()
                    .position(|(member, _)| appliance::matches_reference(member, &reference.location))
                else {
                    return Ok(None);
                };
                let (member, file) = files.remove(index);
                let input = self
                    .open_member(&member, file, &search_dirs)
                    .map_err(|error| error.in_file(&member))?;
                Ok(Some(input))
            }
            DiskStorage::BesideVmx | DiskStorage::Host => {
                self.find_local_file(storage, reference, search_dirs)
            }
        }
    }

    /// Searches the user's computer for a disk of a VMX, libvirt or Proxmox configuration.
    fn find_local_file(
        &self,
        storage: &DiskStorage,
        reference: &FileReference,
        mut search_dirs: Vec<PathBuf>,
    ) -> Result<Option<Input>, ImportError> {
        let Some(lookup) = self.lookup else {
            return Ok(None);
        };
        let Some(path) = lookup.find(&self.path, &reference.location) else {
            return Ok(None);
        };
        let is_from_host = matches!(storage, DiskStorage::Host);
        if is_from_host {
            lookup.check_unambiguous(&reference.location, &path)?;
            // The disk's own file is allowed wherever it is.
            search_dirs.push(path.clone());
        }

        // A disk may refer to other files, such as a backing file. Those may be outside `search_dirs` only if
        // the source host's configuration declares the format. A probed format could have been forged by the
        // guest.
        let is_trusted = is_from_host && reference.format.is_some();
        let allowed_dirs = if is_trusted {
            AllowedDirs::Any
        } else {
            AllowedDirs::Only(&search_dirs)
        };
        let disk = LocalDisk::open(&path, reference.format, allowed_dirs, self.writers())?;
        Ok(Some(Input::local(disk)))
    }

    /// Validates a member of an OVF package and returns it as an input.
    fn open_member(
        &self,
        name: &str,
        file: UnpackedFile,
        search_dirs: &[PathBuf],
    ) -> Result<Input, ImportError> {
        // Unrecognised data with a name such as `disk.vmdk` is a damaged image, not a raw disk.
        if matches!(file.content, Content::Data(_))
            && let Some(format) = local::format_from_extension(Path::new(name))
            && format != DiskFormat::Raw
        {
            return Err(ImportError::damaged(format.name(), "its header is missing"));
        }
        let work_dir = self.job.options.work_dir;

        // A server has no lookup. It does not trust the member, so `qemu-img` runs in the sandbox.
        let is_server = self.lookup.is_none();
        if is_server {
            let disk = volume::map_unpacked(&self.job, file)?;
            let disk_file: Arc<Path> = Arc::from(disk.path.as_path());
            let extents = disk.extents.iter().map(|part| Extent {
                start: part.start,
                length: part.length,
                file: Arc::clone(&disk_file),
                offset: part.offset,
            });
            return Ok(Input {
                data: DiskData::Mapped(extents.collect()),
                size_bytes: disk.size_bytes,
            });
        }

        // An OVF descriptor does not declare the format, so it is detected.
        let declared_format = None;

        // A member outside the work directory is the user's own file, which is read in place. It may refer to
        // other files in the search directories.
        if !file.path.starts_with(work_dir) {
            let disk = LocalDisk::open(
                &file.path,
                declared_format,
                AllowedDirs::Only(search_dirs),
                self.writers(),
            )?;
            return Ok(Input::local(disk));
        }

        // An unpacked file must be self-contained.
        match file.content {
            Content::Disk(DiskFormat::Qcow2) => {
                qcow2::check(&File::open(&file.path)?)?;
            }
            Content::Disk(format) => foreign::check(&File::open(&file.path)?, format)?,
            _ => {}
        }
        let only_itself = AllowedDirs::Only(std::slice::from_ref(&file.path));
        let disk = LocalDisk::open(&file.path, declared_format, only_itself, self.writers())
            .map_err(|error| with_member_name(error, &file.path, name))?;
        Ok(Input::local(disk))
    }

    /// Handles a disk whose data was not found. A VMA may exclude disks other than the root disk; any other
    /// missing disk is an error.
    fn handle_missing(
        &mut self,
        storage: &DiskStorage,
        name: &str,
        reference: &FileReference,
    ) -> Result<(), ImportError> {
        let definition = &mut self.definition;
        let is_root = definition.vm.disks.first().is_some_and(|disk| disk.name == name);
        if matches!(storage, DiskStorage::Vma(_)) && !is_root {
            definition.vm.disks.retain(|disk| disk.name != name);
            definition.warn_dropped(format!("disk {name}, which was excluded from the backup"));
            return Ok(());
        }
        Err(ImportError::unusable(
            format!(
                "cannot find `{}`, the VM's disk {name}",
                printable(&reference.location)
            ),
            "give `hearth vm import` its directory with --search-dir or its file with --disk NAME=FILE, or leave it out with --skip-disk NAME",
        ))
    }

    /// Validates the located disks, records their real sizes, and adds the remaining warnings.
    fn check_disks_and_warn(&mut self) -> Result<(), ImportError> {
        let definition = &mut self.definition;
        let mut disk_files = BTreeSet::new();
        if definition.vm.disks.is_empty() {
            return Err(ImportError::unusable(
                "the VM has no disk",
                "check that the configuration file is complete",
            ));
        }
        for disk in &mut definition.vm.disks {
            // A blank disk has no input, and keeps its configured size.
            if let Some(input) = self.inputs.get(&disk.name) {
                if let DiskData::Local(local) = &input.data
                    && let Some(top_layer) = local.layers.first()
                {
                    let path = &top_layer.path;
                    if local.format == DiskFormat::Raw {
                        check_raw_size(path, input.size_bytes, disk.size_bytes)?;
                    }
                    let is_first_use = disk_files.insert(path.canonicalize()?);
                    if !is_first_use {
                        return Err(ImportError::unusable(
                            format!("two disks would be read from `{}`", path.display()),
                            "give each its file with --disk NAME=FILE",
                        ));
                    }
                }
                disk.size_bytes = input.size_bytes;
            }
            self.job.check_disk_size(disk.size_bytes)?;
        }

        let is_locked = self.writers() == Writers::Refused && self.is_locked_by_vmware();
        let definition = &mut self.definition;
        if is_locked {
            definition
                .warn("VMware has locked the VM; if it is running, the copy of its disks is inconsistent");
        }
        definition.vm.name = printable(&definition.vm.name);
        if definition.vm.uefi && !self.inputs.contains_key(UEFI_VARIABLES) {
            definition.warn_dropped(r"UEFI variables; the guest boots only if it has \EFI\BOOT\BOOTX64.EFI");
        }
        if definition.vm.tpm && !self.inputs.contains_key(TPM_STATE) {
            definition.warn_dropped("the contents of the TPM; an encrypted disk needs its recovery key");
        }
        Ok(())
    }

    /// Extracts all inputs that are VMA devices in one pass, and returns their scratch files by device id.
    fn extract_vma_devices(&self) -> Result<BTreeMap<u8, PathBuf>, ImportError> {
        let mut devices = Vec::new();
        for input in self.inputs.values() {
            if let DiskData::VmaDevice(id) = &input.data {
                devices.push(*id);
            }
        }
        if devices.is_empty() {
            return Ok(BTreeMap::new());
        }
        vma::extract(&self.job, &self.path, &devices)
    }

    /// Returns the extents of the disk or firmware file `name`. `vma_files` is the result of
    /// [`Self::extract_vma_devices`].
    fn extents(&self, name: &str, vma_files: &BTreeMap<u8, PathBuf>) -> Result<Vec<Extent>, ImportError> {
        let Some(input) = self.inputs.get(name) else {
            // A blank disk, or firmware state that the VM lacks.
            return Ok(Vec::new());
        };
        match &input.data {
            DiskData::VmaDevice(id) => match vma_files.get(id) {
                Some(path) => Ok(vec![Extent::whole(path, input.size_bytes)]),
                None => Ok(Vec::new()),
            },
            DiskData::Local(disk) => disk.extents(&self.job).map_err(|error| {
                // The path of a scratch file means nothing to the user, so name the archive member instead.
                if let Some(top_layer) = disk.layers.first()
                    && let Some(reference) = self.definition.files.get(name)
                    && top_layer.path.starts_with(self.job.options.work_dir)
                {
                    return with_member_name(error, &top_layer.path, &printable(&reference.location));
                }
                error
            }),
            DiskData::Mapped(extents) => Ok(extents.clone()),
        }
    }

    /// Extracts or converts the disks that cannot be read in place, and returns the final description and the
    /// data stream. The work directory must exist until the stream has been read.
    ///
    /// # Errors
    /// Fails if the data is damaged.
    pub fn load(self) -> Result<(Description, Stream), ImportError> {
        let mut stream = Stream::default();
        for (_, path) in self.files() {
            stream.watch(path);
        }

        let vma_files = self.extract_vma_devices()?;

        // Convert the firmware state, and complete the description with it. Missing state is empty.
        let load_state = |name: &str| {
            let size = self.inputs.get(name).map_or(0, |input| input.size_bytes);
            read_state(self.extents(name, &vma_files)?, size)
        };
        let variables = firmware::uefi_variables(&load_state(UEFI_VARIABLES)?)?;
        let tpm = firmware::tpm_state(&load_state(TPM_STATE)?)?;
        let mut vm = self.definition.vm.clone();
        if !variables.is_empty() {
            vm.secure_boot = firmware::has_secure_boot(&variables);
        }
        vm.uefi_variables_bytes = variables.len() as u64;
        vm.tpm_state_bytes = tpm.len() as u64;

        // Queue the parts in stream order: the disks, the UEFI variables and the TPM state.
        let mut part_extents = vm
            .disks
            .iter()
            .map(|disk| self.extents(&disk.name, &vma_files))
            .collect::<Result<Vec<_>, _>>()?;
        for bytes in [variables, tpm] {
            let (path, mut file) = self.job.scratch_file()?;
            file.write_all(&bytes)?;
            part_extents.push(vec![Extent::whole(&path, bytes.len() as u64)]);
        }
        for (part, extents) in vm.parts().into_iter().zip(part_extents) {
            stream.push(part.start, extents);
        }
        Ok((vm, stream))
    }
}

/// Returns the device of a Proxmox backup that holds the disk or firmware file `name`.
fn find_vma_device(header: &vma::Header, name: &str) -> Option<Input> {
    let device_name = match name {
        UEFI_VARIABLES => "efidisk0",
        TPM_STATE => "tpmstate0-backup",
        disk => disk,
    };
    let device = header.devices.get(&format!("drive-{device_name}"))?;
    Some(Input {
        data: DiskData::VmaDevice(device.id),
        size_bytes: device.size,
    })
}

/// Fails if a raw disk file is truncated, judging by its configured size or its partition table.
fn check_raw_size(path: &Path, actual_bytes: u64, configured_bytes: u64) -> Result<(), ImportError> {
    if actual_bytes < configured_bytes {
        let error = ImportError::ShortDisk {
            structure: "configuration",
            needed: configured_bytes,
            size: actual_bytes,
        };
        return Err(error.in_file(&path.display()));
    }
    // A RAID member can start with a partition table that describes more than the member's size, so the table
    // is checked only if the file's size differs from the configured size.
    if actual_bytes != configured_bytes {
        local::check_raw(path).map_err(|error| error.in_file(&path.display()))?;
    }
    Ok(())
}

/// Fails if the user replaces or skips a disk that the VM lacks, or does neither for an unreadable disk.
fn check_disk_choices(definition: &Definition, lookup: &Lookup) -> Result<(), ImportError> {
    let mut names: Vec<_> = definition
        .vm
        .disks
        .iter()
        .map(|disk| disk.name.as_str())
        .collect();
    if definition.vm.uefi {
        names.push(UEFI_VARIABLES);
    }
    if definition.vm.tpm {
        names.push(TPM_STATE);
    }
    if let Some(unknown) = lookup
        .files
        .keys()
        .chain(&lookup.skipped)
        .find(|name| !names.contains(&name.as_str()))
    {
        return Err(ImportError::unusable(
            format!("the VM has no disk `{unknown}`, only {}", names.join(", ")),
            "use one of those names",
        ));
    }

    for (name, reason) in &definition.unreadable_disks {
        let is_replaced_or_skipped = lookup.files.contains_key(name) || lookup.skipped.contains(name);
        if !is_replaced_or_skipped {
            return Err(ImportError::unusable(
                printable(&format!("disk {name} has {reason}")),
                "convert it with `qemu-img` and give the result with --disk NAME=FILE, or leave it out with --skip-disk NAME",
            ));
        }
    }
    Ok(())
}

/// Returns the format of a replacement file that the user supplies for a disk. The file may be a copy or a
/// conversion, so its extension takes precedence over the declared format. `None` means that the format must
/// be probed.
fn replacement_format(path: &Path, declared: Option<DiskFormat>) -> Result<Option<DiskFormat>, ImportError> {
    if let Some(format) = local::format_from_extension(path) {
        return Ok(Some(format));
    }
    // A block device has no extension to go by.
    if !path.is_file() {
        return Ok(declared);
    }
    if declared != Some(DiskFormat::Raw) {
        return Ok(None);
    }

    // If a disk that was raw starts with an image header, then either the user converted the disk, or the
    // guest wrote that header. Only the user can say which.
    let (file, _) = local::open_file(path, AllowedDirs::Any)?;
    match detect(&file)? {
        Content::Disk(format) if format != DiskFormat::Raw => Err(ImportError::unusable(
            format!(
                "`{}` looks like {}, but the configuration says raw",
                path.display(),
                format.name()
            ),
            "rename it so that its ending is its format, such as .raw or .qcow2",
        )),
        _ => Ok(declared),
    }
}

fn has_vmware_lock(path: &Path) -> bool {
    Path::new(&format!("{}.lck", path.display())).exists()
}

/// Replaces the path of a scratch file in an error message with the name of its archive member.
fn with_member_name(mut error: ImportError, scratch: &Path, name: &str) -> ImportError {
    if let ImportError::Source { message, .. } = &mut error {
        *message = message.replace(&*scratch.to_string_lossy(), name);
    }
    error
}

/// Reads a firmware state file into memory, up to the maximum state size.
fn read_state(extents: Vec<Extent>, size: u64) -> Result<Vec<u8>, ImportError> {
    let mut stream = Stream::default();
    stream.push(0, extents);
    Ok(stream.read_at(0, size.min(firmware::MAX_STATE_BYTES))?)
}
