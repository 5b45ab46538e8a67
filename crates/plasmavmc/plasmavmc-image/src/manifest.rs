//! Verifies the manifest of an OVF package and joins its chunked files (DMTF DSP0243, sections 5.1 and 7.1).
//!
//! The package has a descriptor (`.ovf`) and may have a manifest (`.mf`) with the digests of its files. A
//! large file may be split into numbered *chunks*.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use sha2::digest::DynDigest;

use crate::appliance::{base_name, matches_reference};
use crate::archive::Member;
use crate::job::Job;
use crate::vm::{ovf, text};
use crate::{ImportError, unpack};

const CHUNK_DIGITS: usize = 9;

/// Splits a chunk name such as `NAME.000000001` into the file name and the chunk number.
pub(crate) fn parse_chunk_name(name: &str) -> Option<(&str, usize)> {
    let (file, number) = name
        .rsplit_once('.')
        .filter(|(_, number)| number.len() == CHUNK_DIGITS)?;
    Some((file, number.parse().ok()?))
}

/// Reads the first member with this extension as text. Returns `None` if there is none, or if it is too large
/// to be a configuration file.
fn read_text_member(members: &[Member], extension: &str) -> io::Result<Option<String>> {
    for member in members {
        // macOS adds a companion `._NAME` for each file, which has the same extension.
        let is_macos_companion = base_name(&member.name).starts_with("._");
        if member.name.to_ascii_lowercase().ends_with(extension) && !is_macos_companion {
            return text::read(&member.path);
        }
    }
    Ok(None)
}

/// Verifies the members against the manifest and joins chunked files. An archive that is not an OVF package
/// is returned unchanged.
pub(crate) fn verify_and_join(job: &Job<'_>, members: Vec<Member>) -> Result<Vec<Member>, ImportError> {
    let Some(descriptor) = read_text_member(&members, ".ovf")? else {
        return Ok(members);
    };
    // A missing manifest is treated as an empty one, which verifies nothing.
    let manifest = read_text_member(&members, ".mf")?.unwrap_or_default();

    // Verify each member, and group the chunks by their file.
    let mut files = Vec::new();
    let mut chunks_by_file = BTreeMap::<String, BTreeMap<usize, PathBuf>>::new();
    for member in members {
        verify(job, &manifest, &member)?;
        match parse_chunk_name(&member.name) {
            Some((file, number)) => {
                let chunks = chunks_by_file.entry(file.to_owned()).or_default();
                chunks.insert(number, member.path);
            }
            None => files.push(member),
        }
    }

    // Join each file's chunks.
    let declared_sizes = ovf::references(&descriptor);
    for (name, chunks) in chunks_by_file {
        let (path, mut file) = job.scratch_file()?;
        let missing = |number: usize| {
            ImportError::damaged(
                "ova",
                format!("the chunk `{name}.{number:09}` is missing, or an earlier one is incomplete"),
            )
        };
        let mut size = 0;
        for number in 0..chunks.len() {
            job.check_running()?;
            let chunk = chunks.get(&number).ok_or_else(|| missing(number))?;
            job.check_file_size(size + fs::metadata(chunk)?.len())?;
            size += io::copy(&mut unpack::open_and_consume(job, chunk)?, &mut file)?;
        }

        // Only the declared size or the manifest can reveal that the last chunk is missing.
        let is_short = declared_sizes
            .iter()
            .any(|(href, declared)| matches_reference(&name, href) && *declared > size);
        // In the manifest, a closing parenthesis follows the file name.
        let next_chunk_entry = format!("{}.{:09})", base_name(&name), chunks.len());
        if is_short || manifest.contains(&next_chunk_entry) {
            return Err(missing(chunks.len()));
        }
        let joined = Member { name, path };
        verify(job, &manifest, &joined)?;
        files.push(joined);
    }
    Ok(files)
}

/// Checks a member against its digest in the manifest. Lines have the form `SHA256(disk.vmdk)= HEX`, and the
/// whitespace varies between exporters.
fn verify(job: &Job<'_>, manifest: &str, member: &Member) -> Result<(), ImportError> {
    const HINT: &str =
        "download or export it again; if you have edited that file, remove its line from the .mf file";
    for (number, line) in text::lines(manifest) {
        let not_a_digest = || {
            ImportError::unusable(
                format!("line {number} of the manifest is not a SHA1, SHA256 or SHA512 digest"),
                HINT,
            )
        };
        let (algorithm, rest) = line.split_once('(').ok_or_else(not_a_digest)?;
        let (name, rest) = rest.rsplit_once(')').ok_or_else(not_a_digest)?;
        let expected = rest.trim_start_matches(['=', ' ', '\t']);
        let mut hash: Box<dyn DynDigest> = match algorithm.trim().to_ascii_uppercase().as_str() {
            "SHA1" => Box::<sha1::Sha1>::default(),
            // OpenSSL 3 prints the second spelling.
            "SHA256" | "SHA2-256" => Box::<sha2::Sha256>::default(),
            "SHA512" | "SHA2-512" => Box::<sha2::Sha512>::default(),
            _ => return Err(not_a_digest()),
        };
        if !matches_reference(&member.name, name) {
            continue;
        }
        let actual = digest(job, &member.path, &mut *hash)?;
        if !actual.eq_ignore_ascii_case(expected) {
            return Err(ImportError::unusable(
                format!("`{}` does not match its checksum in the manifest", member.name),
                HINT,
            ));
        }
    }
    Ok(())
}

fn digest(job: &Job<'_>, path: &Path, hash: &mut dyn DynDigest) -> Result<String, ImportError> {
    let mut file = File::open(path)?;
    let mut block = vec![0; 1 << 20];
    loop {
        job.check_running()?;
        match file.read(&mut block)? {
            0 => return Ok(hex::encode(hash.finalize_reset())),
            count => hash.update(&block[..count]),
        }
    }
}
