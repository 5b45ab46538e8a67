//! Compresses the web console's committed build (`console/dist`) and the manual, and lists their files for `src/roles.rs`.

use std::error::Error;
use std::fmt::Write as _;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use flate2::Compression;
use flate2::write::GzEncoder;

#[path = "../version.rs"]
mod version;

/// Cargo runs this in the package's directory.
const ROOT: &str = "../..";
const DIST: &str = "console/dist";
/// `nix/package.nix` lists these too.
const SOURCES: [&str; 5] = [
    DIST,
    "docs/README.md",
    "docs/cli.md",
    "docs/guides",
    "docs/runbooks",
];

fn main() -> Result<(), Box<dyn Error>> {
    version::emit();
    let out = PathBuf::from(std::env::var_os("OUT_DIR").ok_or("OUT_DIR is not set")?);
    let mut files = vec![];
    for source in SOURCES {
        let path = Path::new(ROOT).join(source);
        println!("cargo::rerun-if-changed={}", path.display());
        list(path, &mut files).map_err(|error| format!("cannot read {source}: {error}"))?;
    }
    files.sort();
    let mut table = String::from("&[\n");
    for (index, file) in files.iter().enumerate() {
        let source = file.strip_prefix(ROOT)?;
        let path = match source.strip_prefix(DIST) {
            Ok(path) => path.to_owned(),
            Err(_) if source.extension().is_some_and(|end| end == "md") => source.with_extension("txt"),
            Err(_) => continue,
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

fn list(path: PathBuf, files: &mut Vec<PathBuf>) -> std::io::Result<()> {
    if path.symlink_metadata()?.is_dir() {
        return std::fs::read_dir(path)?.try_for_each(|entry| list(entry?.path(), files));
    }
    files.push(path);
    Ok(())
}
