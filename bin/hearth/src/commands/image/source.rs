//! Resolves the arguments of `hearth image import` to a verified local file and an image name.
//!
//! The source is a file, a URL, an image in a registry, or a name from the catalog, the built-in list of well-known images.

use std::fs::File;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use hearth_types::{ErrorKind, MAX_NAME_LENGTH};
use oci_client::Reference;
use plasmavmc_client::checksum::{Algorithm, url_file_name};
use plasmavmc_client::image_catalog as catalog;
use plasmavmc_client::images::{ImageImport, ImageName};
use plasmavmc_client::types::ImageFormat;
use plasmavmc_image::kernel;
use tempfile::TempDir;

use super::{checksum, registry};
use crate::cli::image::{ImageImportArgs, RegistryArgs};
use crate::commands::input::fetch::{DownloadedFile, fetch};
use crate::commands::input::local_disk;
use crate::failure::{fail, invalid_argument};
use crate::output::note;

/// Extensions of disk, archive and compression formats, which are stripped to derive an image name.
const EXTENSIONS: &[&str] = &[
    "qcow2", "qcow", "raw", "img", "vmdk", "vhd", "vhdx", "vdi", "qed", "ova", "iso", "box", "xz", "gz",
    "zst", "zstd", "bz2", "zip", "tar", "tgz", "txz", "tbz2",
];

/// An import request, with the temporary files that it reads. They are deleted on drop.
pub(super) struct Upload {
    pub(super) import: ImageImport,
    _download: Option<DownloadedFile>,
    _directory: Option<TempDir>,
}

pub(super) async fn prepare(args: &ImageImportArgs) -> Result<Upload> {
    let Some(reference) = registry::parse(&args.source)? else {
        if args.registry != RegistryArgs::default() {
            let message = "--username and --plain-http apply only to an image in a registry";
            return Err(invalid_argument(
                message,
                "omit them, or give oci://REGISTRY/REPOSITORY:TAG",
            ));
        }
        return prepare_file(args).await;
    };
    let file_options = [
        &args.checksum,
        &args.sha256,
        &args.sha512,
        &args.mirror,
        &args.format,
        &args.boot_args,
    ];
    if file_options.iter().any(|option| option.is_some()) || args.initrd.is_some() {
        let message = "the options for files, URLs and kernels do not apply to an image in a registry";
        return Err(invalid_argument(
            message,
            "to pin the image, give oci://REGISTRY/REPOSITORY@sha256:DIGEST",
        ));
    }
    pull(&reference, args.name.clone(), &args.registry).await
}

pub(super) async fn pull(
    reference: &Reference,
    name: Option<ImageName>,
    args: &RegistryArgs,
) -> Result<Upload> {
    let name = name.map_or_else(|| default_name(&registry::short_name(reference)), Ok)?;
    let directory = local_disk::work_dir(None)?;
    let path = directory.path().join("image.tar");
    registry::pull(reference, args, &path).await?;
    Ok(Upload {
        import: ImageImport {
            name,
            format: None,
            path,
            sha256: None,
        },
        _download: None,
        _directory: Some(directory),
    })
}

async fn prepare_file(args: &ImageImportArgs) -> Result<Upload> {
    let (mut import, download) = fetch_and_verify(args).await?;
    let is_kernel = import.format.is_none() && kernel::is_kernel(&import.path).unwrap_or(false);
    let converted = if is_kernel {
        Some(pack_kernel(&import.path, args)?)
    } else if args.initrd.is_some() || args.boot_args.is_some() {
        let message = format!(
            "--initrd and --boot-args need a kernel, and `{}` is none",
            args.source
        );
        return Err(invalid_argument(
            message,
            "give an x86-64 bzImage (vmlinuz) or ELF kernel (vmlinux)",
        ));
    } else if download.is_none() {
        // Convert a disk that is split across files, or very large and sparse, into one small file. Do so
        // only for local files: a downloaded VMDK descriptor must not be able to refer to other files on this
        // machine.
        let compact = true;
        local_disk::flatten_if_needed(&import.path, compact).await?
    } else {
        None
    };
    let (path, directory) = converted.unzip();
    if let Some(path) = path {
        // The format and the digest described the original file.
        import.path = path;
        import.format = None;
        import.sha256 = None;
    }
    Ok(Upload {
        import,
        _download: download,
        _directory: directory,
    })
}

fn pack_kernel(kernel: &Path, args: &ImageImportArgs) -> Result<(PathBuf, TempDir)> {
    if let Some(initrd) = args.initrd.as_ref().filter(|initrd| !initrd.is_file()) {
        let message = format!("cannot read `{}`: no such file", initrd.display());
        return Err(fail(ErrorKind::NotFound, message, "check the path of --initrd"));
    }
    let directory = local_disk::work_dir(None)?;
    let path = directory.path().join("kernel.tar");
    let boot_args = args.boot_args.as_deref().unwrap_or_default();
    File::create(&path)
        .and_then(|output| kernel::pack(kernel, args.initrd.as_deref(), boot_args, output))
        .context("cannot pack the kernel")?;
    Ok((path, directory))
}

/// Downloads the source if necessary and verifies its checksums. Returns the import request, and the download
/// that it reads from.
async fn fetch_and_verify(args: &ImageImportArgs) -> Result<(ImageImport, Option<DownloadedFile>)> {
    let format = args.format.as_deref().map(parse_format).transpose()?;
    let is_url = args.source.contains("://");
    // An existing file takes precedence over a catalog name, for compatibility with releases that had no
    // catalog.
    let is_file = !is_url
        && Path::new(&args.source)
            .metadata()
            .is_ok_and(|file| !file.is_dir());
    let catalog_image = if is_file {
        None
    } else {
        catalog::find(&args.source, args.mirror.as_deref())
    };
    if catalog_image.is_none() {
        check_non_catalog_source(args, is_url || is_file)?;
    }

    let url = match &catalog_image {
        Some(image) => Some(&image.url),
        None if is_url => Some(&args.source),
        None => None,
    };
    let file_name = match url {
        Some(url) => url_file_name(url),
        None => last_segment(&args.source).to_owned(),
    };
    let name = match (args.name.clone(), &catalog_image) {
        (Some(name), _) => name,
        (None, Some(image)) => image.name.parse()?,
        (None, None) => default_name(&file_name)?,
    };

    // Resolve the checksums first, so that a mistake in one fails before a long download.
    let checksum_options = [
        (&args.sha256, Some(Algorithm::Sha256)),
        (&args.sha512, Some(Algorithm::Sha512)),
        (&args.checksum, None),
    ];
    let mut checksums = Vec::new();
    for (value, algorithm) in checksum_options {
        if let Some(value) = value {
            checksums.push(checksum::resolve(value, algorithm, &file_name).await?);
        }
    }
    if let Some(image) = &catalog_image {
        note(format!("downloading {}", image.url));
        if checksums.is_empty() {
            checksums.push(checksum::resolve(&image.checksum_url, None, &file_name).await?);
        }
    }

    let has_checksum = !checksums.is_empty();
    let download = match url {
        Some(url) => Some(fetch(url, has_checksum).await?),
        None => None,
    };
    let path = match &download {
        Some(download) => download.path().to_owned(),
        None => PathBuf::from(&args.source),
    };
    for expected in &checksums {
        checksum::verify(expected, &path).await?;
    }

    // A known SHA-256 saves computing it again for the upload.
    let sha256 = checksums
        .into_iter()
        .find(|checksum| checksum.algorithm == Algorithm::Sha256)
        .map(|checksum| checksum.digest);
    let import = ImageImport {
        name,
        format,
        path,
        sha256,
    };
    Ok((import, download))
}

/// Validates a source that is not the name of a catalog image.
fn check_non_catalog_source(args: &ImageImportArgs, is_url_or_file: bool) -> Result<()> {
    let source = &args.source;
    // A source that looks like a path, or is a directory, fails later, when it is read.
    let may_be_mistyped_name = !is_url_or_file && !source.contains('/') && !Path::new(source).exists();
    if may_be_mistyped_name {
        let mirror = None;
        let names: Vec<_> = catalog::images(mirror)
            .into_iter()
            .map(|image| image.name)
            .collect();
        return Err(fail(
            ErrorKind::NotFound,
            format!("cannot read `{source}`: no such file, and no well-known image of that name"),
            format!("specify a file, a URL, or one of {}", names.join(", ")),
        ));
    }
    if args.mirror.is_some() {
        return Err(fail(
            ErrorKind::InvalidArgument,
            format!("--mirror applies to well-known images, and `{source}` is a file or URL"),
            "omit --mirror, or use a name from `hearth image catalog`",
        ));
    }
    Ok(())
}

fn parse_format(format: &str) -> Result<ImageFormat> {
    match format {
        "qcow2" => Ok(ImageFormat::Qcow2),
        "raw" => Ok(ImageFormat::Raw),
        other => Err(fail(
            ErrorKind::InvalidArgument,
            format!("--format takes qcow2 or raw, not `{other}`"),
            "omit it: every supported format is detected from the content",
        )),
    }
}

fn last_segment(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

/// Derives an image name from a file name: strips the known extensions, and joins the words with hyphens.
fn default_name(file_name: &str) -> Result<ImageName> {
    let lower = file_name.to_ascii_lowercase();
    let mut stem = lower.as_str();
    while let Some((rest, extension)) = stem.rsplit_once('.')
        && EXTENSIONS.contains(&extension)
    {
        stem = rest;
    }
    let words: Vec<_> = stem
        .split(|c: char| !c.is_ascii_alphanumeric() && c != '.')
        .map(|word| word.trim_matches('.'))
        .filter(|word| !word.is_empty())
        .collect();
    let mut name = words.join("-");
    // A name must start with a letter.
    if name.starts_with(|c: char| c.is_ascii_digit()) {
        name.insert_str(0, "image-");
    }
    name.truncate(MAX_NAME_LENGTH);
    name.trim_end_matches(['-', '.']).parse().map_err(|_| {
        let message = format!("no image name can be derived from `{file_name}`");
        fail(ErrorKind::InvalidArgument, message, "specify one with --name")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_name_is_the_file_name_without_extensions() {
        for (file, name) in [
            (
                "ubuntu-24.04-server-cloudimg-amd64.img",
                "ubuntu-24.04-server-cloudimg-amd64",
            ),
            ("ubuntu-24.04", "ubuntu-24.04"),
            (
                "FreeBSD-14.3-RELEASE-amd64.qcow2.xz",
                "freebsd-14.3-release-amd64",
            ),
            ("Rocky-9.latest.x86_64.QCOW2", "rocky-9.latest.x86-64"),
            ("My Disk (1).vmdk.tar.gz", "my-disk-1"),
            ("2025-10-01-raspios.img", "image-2025-10-01-raspios"),
            // The name is cut to 63 characters, and then loses the hyphen at its end.
            (&format!("{}-b.raw", "a".repeat(62)), &"a".repeat(62)),
        ] {
            assert_eq!(default_name(file).unwrap().as_str(), name);
        }
        assert!(default_name(".qcow2").is_err());
        assert_eq!(
            url_file_name("https://host.test/a/b%2Bc%.img?token=x/y#z"),
            "b+c%.img"
        );
    }
}
