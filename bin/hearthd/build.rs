//! Compresses the web console's committed build (`console/dist`) and the manual, and generates the asset
//! table that `src/roles.rs` embeds. Also enables packed relocations where they are supported.

use std::error::Error;
use std::fmt::Write as _;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use flate2::Compression;
use flate2::write::GzEncoder;

#[path = "../version.rs"]
mod version;

/// The workspace root, relative to the package directory in which cargo runs this script.
const ROOT: &str = "../..";
const DIST: &str = "console/dist";
/// The files to embed. Keep this in sync with `nix/package.nix`.
const SOURCES: [&str; 2] = [DIST, "docs"];

fn main() -> Result<(), Box<dyn Error>> {
    version::emit();
    if has_packed_relocations() {
        // An unpacked relocation table takes 10 MiB, which every process reads at startup.
        println!("cargo::rustc-link-arg-bins=-Wl,-z,pack-relative-relocs");
    }
    let out = PathBuf::from(std::env::var_os("OUT_DIR").ok_or("OUT_DIR is not set")?);
    let mut files = vec![];
    for source in SOURCES {
        let path = Path::new(ROOT).join(source);
        println!("cargo::rerun-if-changed={}", path.display());
        collect_files(path, &mut files).map_err(|error| format!("cannot read {source}: {error}"))?;
    }

    // Write a plain and a compressed copy of each file to `OUT_DIR`, named after the file's index.
    files.sort();
    let mut table = String::from("&[\n");
    for (index, file) in files.iter().enumerate() {
        let Some(path) = served_path(file.strip_prefix(ROOT)?) else {
            continue;
        };
        let path = path.display();
        let plain = std::fs::read(file)?;
        let mut gzip = GzEncoder::new(vec![], Compression::default());
        gzip.write_all(&plain)?;
        std::fs::write(out.join(format!("{index}.gz")), gzip.finish()?)?;
        std::fs::write(out.join(index.to_string()), plain)?;
        writeln!(
            table,
            r#"hearth_proxy::Asset {{ path: "{path}", plain: include_bytes!("{index}"), gzip: include_bytes!("{index}.gz") }},"#
        )?;
    }
    Ok(std::fs::write(out.join("console.rs"), table + "]")?)
}

/// Returns the path under which the console serves `source`, or `None` if the file is not served. The console
/// fetches the manual's page `docs/PAGE.md` as `docs/PAGE.txt`.
fn served_path(source: &Path) -> Option<PathBuf> {
    if let Ok(console_file) = source.strip_prefix(DIST) {
        return Some(console_file.to_owned());
    }
    let is_manual_page = source.extension().is_some_and(|extension| extension == "md");
    is_manual_page.then(|| source.with_extension("txt"))
}

/// Returns whether the target's loader supports `DT_RELR`, as glibc does since 2.36. This can be determined
/// only for a native build.
fn has_packed_relocations() -> bool {
    let is_native_build = std::env::var_os("HOST") == std::env::var_os("TARGET");
    is_native_build && host_glibc_version().is_some_and(|version| version >= (2, 36))
}

/// Returns the major and minor version, which `getconf` prints like `glibc 2.36`.
fn host_glibc_version() -> Option<(u32, u32)> {
    let output = Command::new("getconf").arg("GNU_LIBC_VERSION").output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    let mut numbers = text.trim().strip_prefix("glibc ")?.split('.');
    let major = numbers.next()?.parse().ok()?;
    let minor = numbers.next()?.parse().ok()?;
    Some((major, minor))
}

fn collect_files(path: PathBuf, files: &mut Vec<PathBuf>) -> std::io::Result<()> {
    if path.symlink_metadata()?.is_dir() {
        return std::fs::read_dir(path)?.try_for_each(|entry| collect_files(entry?.path(), files));
    }
    files.push(path);
    Ok(())
}
