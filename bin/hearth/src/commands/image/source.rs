//! Resolves the arguments of `hearth image import` to a verified local file and an image name.
//!
//! The source is a file, a URL, or a name from the catalog, the built-in list of well-known images.

use std::path::{Path, PathBuf};

use anyhow::Result;
use hearth_types::{ErrorKind, MAX_NAME_LENGTH};
use plasmavmc_client::checksum::{Algorithm, url_file_name};
use plasmavmc_client::image_catalog as catalog;
use plasmavmc_client::images::{ImageImport, ImageName};
use plasmavmc_client::types::ImageFormat;

use super::checksum;
use crate::cli::image::ImageImportArgs;
use crate::commands::input::fetch::{DownloadedFile, fetch};
use crate::failure::fail;
use crate::output::note;

/// Extensions of disk, archive and compression formats, which are stripped to derive an image name.
const EXTENSIONS: &[&str] = &[
    "qcow2", "qcow", "raw", "img", "vmdk", "vhd", "vhdx", "vdi", "qed", "ova", "iso", "box", "xz", "gz",
    "zst", "zstd", "bz2", "zip", "tar", "tgz", "txz", "tbz2",
];

/// Downloads the source if necessary and verifies its checksums. Returns the import request, and the download
/// that it reads from, which is deleted on drop.
pub(super) async fn prepare_import(args: ImageImportArgs) -> Result<(ImageImport, Option<DownloadedFile>)> {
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
        check_non_catalog_source(&args, is_url || is_file)?;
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
    let name = match (args.name, &catalog_image) {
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
